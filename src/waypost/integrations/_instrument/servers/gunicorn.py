"""Gives gunicorn its hook, or gives each worker one if only the workers call ``instrument``."""

from functools import partial
from importlib import import_module
from typing import Any

from waypost.integrations._instrument.servers.hooks import add_hook, hook_app, registered, wrap


def install(module: Any, name: str) -> None:
    is_master_patched = False

    def start(wrapped: Any, arbiter: Any, args: Any, kwargs: Any) -> None:
        nonlocal is_master_patched
        is_master_patched = True
        wrapped(*args, **kwargs)
        add_hook("gunicorn", name, lambda: registered("gunicorn", name)(arbiter))

    def post_worker_init(configured: Any, worker: Any) -> None:
        configured(worker)
        classes = str(worker.__class__.__mro__).lower()
        # The patches of uvicorn and aiohttp also apply to their workers.
        if not (is_master_patched or "uvicorn" in classes or "aiohttp" in classes):
            interface = "asgi" if hasattr(worker, "asgi") else "wsgi"
            hook_app("gunicorn's workers", name, interface, worker, interface)

    wrap(module, "Arbiter.start", start)
    # An attribute of the class takes precedence over the setting.
    import_module("gunicorn.config").Config.post_worker_init = property(
        lambda config: partial(post_worker_init, config.settings["post_worker_init"].get())
    )
