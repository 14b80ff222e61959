"""Calls a hook for a detected server. The hooks are imported only when a server starts."""

import inspect
from collections.abc import Callable, Iterable
from functools import partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any

from waypost.integrations._instrument.patches import warn

if TYPE_CHECKING:
    from waypost.integrations._inbound.detected_servers import DetectedServer, Ports


def wrap(owner: Any, path: str, wrapper: Callable[..., Any]) -> None:
    """Replace "function" or "Class.method" with ``wrapper(original, self, args, kwargs)``."""
    kind, _, name = path.rpartition(".")
    owner = getattr(owner, kind) if kind else owner
    original = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        if kind:
            return wrapper(partial(original, args[0]), args[0], args[1:], kwargs)
        return wrapper(original, None, args, kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    replacement: Any = call_async if inspect.iscoroutinefunction(original) else call
    setattr(owner, name, wraps(original, updated=())(replacement))


def add_hook(
    library: str, name: str, hook: Callable[[], object], ports: "Ports" = lambda: None
) -> "DetectedServer":
    """Call ``hook`` unless the server has one. If it fails, the server runs unregistered."""
    from waypost.integrations._inbound import detected_servers

    server = detected_servers.DetectedServer(library, name, ports)
    if not (server.has_own_hook or detected_servers.has_detected_master()):
        token = detected_servers.being_hooked.set(server)
        try:
            hook()
        except Exception as error:  # noqa: BLE001
            warn(f"{name} runs under {library}, but cannot be registered. {error}")
        finally:
            detected_servers.being_hooked.reset(token)
    return server


def hook_app(
    library: str,
    name: str,
    interface: str,
    owner: object,
    field: str,
    ports: "Ports" = lambda: None,
) -> "DetectedServer":
    """Wrap the "asgi" or "wsgi" application in an attribute of ``owner``."""

    def hook() -> None:
        # The hooks modify an application object in place, but another server may use it too.
        app = partial(getattr(owner, field))
        setattr(owner, field, registered(interface, app, name))

    return add_hook(library, name, hook, ports)


def registered(integration: str, *arguments: object) -> Any:
    """Call the hook of an integration, which adds the options of ``instrument``."""
    return import_module(f"waypost.integrations.{integration}").registered(*arguments)


def ports_of(addresses: Iterable[Any]) -> list[int]:
    """Return the ports in results of ``getsockname``, with 0 for a Unix socket."""
    return [0 if isinstance(each, str | bytes) else each[1] for each in addresses]
