"""The steps that all server patches share: choosing an application's hooks, and observing it."""

import _socket
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial, wraps
from typing import Any, Final, cast

from waypost._base.os.safe_logging import never_raises
from waypost._client.lifecycle.channel import parent_registrars
from waypost._client.lifecycle.hook import Hook, hooks_in
from waypost._client.lifecycle.messages import State
from waypost._client.lifecycle.observer import CallSoon, Link, Observer, leave_all, observers
from waypost._client.lifecycle.settings import InstanceSettings, hook_key
from waypost._client.lifecycle.sockets import Listening
from waypost.errors import WaypostError
from waypost.integrations._patches import automatic, warn

# The declared hooks of all HTTP applications in this process, oldest first.
declared_hooks: Final[list[Hook]] = []

# Modules that start an application for a test, in some cases on a real port.
_TEST_CLIENTS: Final = (
    "aiohttp.test_utils",
    "asgi_lifespan",
    "async_asgi_testclient",
    "daphne.testing",
    "falcon.testing",
    "litestar.testing",
    "quart.testing",
    "sanic_testing",
    "starlette.testclient",
)


def _choose_hooks(
    library: str, app: Any, add_hook: Callable[[Any, Hook], Any]
) -> tuple[Any, list[Hook]]:
    """Return an application with one hook for each service name, and those hooks.

    The application keeps the hooks that it has, and gets automatic ones for the missing names.
    """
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

    return app, list(hooks.values())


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
    allows_several_servers = service in parent_registrars or "port" in options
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
    return any(hook_key(observer.hook.name) == service for observer in observers)


def wrap(module: Any, path: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function or a method of a module with a wrapper.

    ``path`` is "function" or "Class.method". Each call becomes ``wrapper(original, self, args,
    kwargs)``. For a method, ``original`` is bound to ``self``. For a function, ``self`` is None.
    """
    class_name, _, name = path.rpartition(".")
    parent = getattr(module, class_name) if class_name else module
    original = getattr(parent, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        if class_name:
            instance = args[0]
            return wrapper(partial(original, instance), instance, args[1:], kwargs)
        return wrapper(original, None, args, kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    replacement: Any = call_async if inspect.iscoroutinefunction(original) else call
    setattr(parent, name, wraps(original, updated=())(replacement))


class ObservedRun:
    """One run of a server, with an observer for each hook. The server must run ``app``."""

    def __init__(
        self,
        library: str,
        app: Any,
        add_hook: Callable[[Any, Hook], Any],
        addresses: Sequence[Listening] = (),
    ) -> None:
        """Begin to observe a server that is about to start its application.

        ``add_hook`` returns an application with one more hook. ``addresses`` are those that the
        server is configured with, if they are known.
        """
        self.app, hooks = _choose_hooks(library, app, add_hook)

        self.observers = list[Observer]()
        if not is_called_by_test_client():
            self.observers = [Observer(hook, library, addresses) for hook in hooks]

    @never_raises
    def serve(self, addresses: Sequence[Listening], *, is_async: bool = True) -> None:
        """Report that the server accepts requests. If it is async, call this on its event loop."""
        if not addresses:
            return
        for observer in self.observers:
            # A loop that starts a blocking server, as in a notebook, does not serve its requests.
            observer.serve(addresses, running_loop() if is_async else None)

    async def leave(self, *, drain: bool = False) -> None:
        """Call ``Observer.leave`` without blocking the event loop."""
        await leave_async(self.observers, drain=drain)

    def close(self) -> None:
        for observer in self.observers:
            observer.close()


@contextmanager
def announced(library: str, addresses: Sequence[Listening]) -> Generator[None]:
    """Announce a server to ``waypost run``, before the application is imported.

    The command would otherwise register a port that the import opens, such as one for metrics.
    """
    links: list[Link] = []
    for name, registrar in parent_registrars.items():
        with suppress(OSError):  # The observers report the error.
            link = Link(registrar)
            links.append(link)
            settings = InstanceSettings(name, {}, {})
            link.send(State(os.getpid(), settings, "starting", library, tuple(addresses)))

    try:
        yield
    finally:
        for link in links:
            link.close()


def running_loop() -> CallSoon | None:
    """Return the function with which other threads reach the running asyncio or Trio loop."""
    return _running_asyncio() or _running_trio()


def _running_asyncio() -> CallSoon | None:
    asyncio = sys.modules.get("asyncio")  # A library that has not been imported cannot be running.
    if asyncio:
        with suppress(RuntimeError):  # No loop runs in this thread.
            return cast("CallSoon", asyncio.get_running_loop().call_soon_threadsafe)
    return None


def _running_trio() -> CallSoon | None:
    trio = sys.modules.get("trio.lowlevel")
    if trio:
        with suppress(RuntimeError):
            return cast("CallSoon", trio.current_trio_token().run_sync_soon)
    return None


async def leave_async(leaving: Iterable[Observer], *, drain: bool) -> None:
    """Drain or deregister the observers' instances, without blocking the event loop.

    An instance whose registrar is a parent process is left to that parent.
    """
    own = [
        observer for observer in leaving if hook_key(observer.hook.name) not in parent_registrars
    ]
    if not own:
        return

    is_trio = _running_asyncio() is None and _running_trio() is not None
    if is_trio:
        in_thread = sys.modules["trio"].to_thread.run_sync
    else:
        in_thread = sys.modules["asyncio"].to_thread
    await in_thread(partial(leave_all, own, drain=drain))


def addresses_of(sockets: Iterable[Any], is_tls: object = False) -> list[Listening]:
    return [Listening.at(sock.getsockname(), bool(is_tls)) for sock in sockets]


def name_of_socket(descriptor: int) -> Any:
    """Return the address of a socket that belongs to C or Rust code."""
    # gevent may have patched ``socket``, but it does not patch the C module ``_socket``.
    with closing(_socket.socket(fileno=_socket.dup(descriptor))) as copy:
        return copy.getsockname()


def is_called_by_test_client() -> bool:
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_TEST_CLIENTS):
            return True
    return False
