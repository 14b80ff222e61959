"""Chooses the hooks with which a server runs an application.

A *hook* holds the service name and the settings with which an application is registered. There are
two kinds:

- A *declared* hook is written in the application's code, as with ``waypost.asgi.registered``.
- An *automatic* hook is added by Waypost when a server starts. ``automatic`` holds the names and
  options for these, which come from ``waypost run`` or ``waypost.instrument``.

``hook_key`` converts a service name to the form in which the names of hooks are compared.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from waypost._lifecycle.channel import parent_owners
from waypost._lifecycle.hook import Hook, hooks_in
from waypost._lifecycle.observer import observers
from waypost._lifecycle.settings import hook_key
from waypost.errors import WaypostError
from waypost.integrations._patches import automatic, warn

declared_hooks: Final[list[Hook]] = []
"""The declared hooks of all HTTP applications in this process, oldest first."""


class HookedApp(NamedTuple):
    """An application with its hooks, of which there is one for each service name."""

    app: Any
    hooks: list[Hook]


def choose_hooks(library: str, app: Any, add_hook: Callable[[Any, Hook], Any]) -> HookedApp:
    """Keep the hooks that an application has, and add automatic ones for the missing names."""
    hooks = _existing_hooks(app)
    for name in automatic:
        if hook_key(name) in hooks:
            continue
        hook = _new_automatic_hook(name, library)
        if hook is not None:
            app = add_hook(app, hook)
            hooks[hook_key(name)] = hook

    # A declared hook looks for its server by itself, until it is told that it has one.
    for declared in declared_hooks:
        if hook_key(declared.name) in hooks:
            declared.on_served()

    return HookedApp(app, list(hooks.values()))


def _existing_hooks(app: Any) -> dict[str, Hook]:
    """Return the hooks that an application already has, by the ``hook_key`` of their names."""
    hooks = hooks_in(app) if declared_hooks or automatic else []
    # The order is reversed so that the first of several hooks with one name wins.
    return {hook_key(hook.name): hook for hook in reversed(hooks)}


def _new_automatic_hook(name: str, library: str) -> Hook | None:
    """Return a new hook, unless the name belongs to another server of this process."""
    service = hook_key(name)
    options = automatic[name]
    declared_elsewhere = [hook for hook in declared_hooks if hook_key(hook.name) == service]

    # A process may run several servers. They may all get a hook if something chooses among them
    # later: either a parent process that registers the service, or the option ``port``.
    allows_several_servers = service in parent_owners or "port" in options
    if not allows_several_servers:
        if declared_elsewhere:
            return None
        if _has_running_server(service):
            warn(
                f"{name} is registered for the server that started first, and not for {library}. "
                "Select a server with port=."
            )
            return None

    try:
        # Options in the code take precedence. Use those that were declared most recently.
        declared_options = declared_elsewhere[-1].settings.options if declared_elsewhere else {}
        return Hook(name, options | declared_options, is_in_code=False)
    except WaypostError as error:
        warn(f"{name} runs under {library}, but gets no hook. {error}")
        return None


def _has_running_server(service: str) -> bool:
    """Return True if a server of this process already runs with a hook for a service."""
    return any(hook_key(observer.hook.name) == service for observer in observers)
