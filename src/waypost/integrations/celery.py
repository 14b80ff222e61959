"""Registers Celery's workers as instances: ``app = waypost.celery.registered(app, "mailer")``."""

from importlib import import_module
from typing import Any, Final, TypeVar, Unpack

from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._options import HookOptions

__all__ = ["HookOptions", "registered"]

DISCARD_PORT: Final = 9
"""An instance has a port, and a worker listens on none."""
_App = TypeVar("_App")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Let each worker of a Celery application be an instance of ``name`` while it takes tasks.

    Its tags are its queues, and ``meta["celery"]`` is its node name.  Programs that only send tasks
    register nothing.  ``options`` are those of ``Registry.register``.  Returns the application.
    """
    signals = import_module("celery.signals")
    options.setdefault("port", DISCARD_PORT)
    registration = ServerRegistration(name, None, options)

    def ready(sender: Any, **_: object) -> None:
        if sender.app is app:
            queues = [queue.name for queue in sender.task_consumer.queues]
            registration.details["tags"] = [*options.get("tags", ()), *queues]
            registration.details["meta"] = {
                "celery": sender.hostname,
                **(options.get("meta") or {}),
            }
            registration.start()

    def stopping(**_: object) -> None:
        registration.stop(drain=False)

    signals.worker_ready.connect(ready, weak=False)
    signals.worker_shutting_down.connect(stopping, weak=False)
    return app
