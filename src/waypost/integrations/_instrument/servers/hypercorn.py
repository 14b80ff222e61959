"""Gives hypercorn the ASGI or WSGI hook."""

from functools import partial
from importlib import import_module
from typing import Any

from waypost.integrations._instrument.servers.hooks import hook_app, wrap


def install(module: Any, name: str) -> None:
    run, wsgi_wrapper = module.run, import_module("hypercorn.app_wrappers").WSGIWrapper
    check_shutdown = run.check_multiprocess_shutdown_event

    async def serve(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
        wrapper, config = args
        interface = "wsgi" if isinstance(wrapper, wsgi_wrapper) else "asgi"
        hook_app("hypercorn", name, interface, wrapper, "app", lambda: _ports(config))
        # The hook replaces this function, but a worker has already looked it up.
        if getattr(trigger := kwargs.get("shutdown_trigger"), "func", None) is check_shutdown:
            kwargs["shutdown_trigger"] = partial(
                run.check_multiprocess_shutdown_event, *trigger.args
            )
        await wrapped(*args, **kwargs)

    wrap(run, "worker_serve", serve)
    module.worker_serve = run.worker_serve


def _ports(config: Any) -> list[int] | None:
    texts = [each.rpartition(":")[2] for each in (*config.bind, *config.insecure_bind)]
    ports = [int(each) if each.isdecimal() else 0 for each in texts]
    return ports if all(ports) else None
