"""Gives a Celery worker its hook, after it has imported the tasks."""

from typing import Any

from waypost.integrations._instrument.servers.hooks import add_hook, registered, wrap


def install(module: Any, name: str) -> None:
    def setup(wrapped: Any, worker: Any, args: Any, kwargs: Any) -> Any:
        add_hook("Celery", name, lambda: registered("celery", worker.app, name))
        return wrapped(*args, **kwargs)

    wrap(module, "WorkController.setup_instance", setup)
