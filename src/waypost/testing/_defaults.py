"""Moves the clients without an explicit address to a test's registry, and back afterward."""

from collections.abc import Generator
from contextlib import contextmanager

from waypost._client.calls.router import close_shared_clients
from waypost._client.connect import default_async_clients, default_blocking_clients
from waypost._client.lifecycle.observer import observers
from waypost._client.registry import core_of
from waypost._client.settings.defaults import read_again


def why_not_movable() -> str:
    """Describe an open client that would keep using its registry in the test, or return ""."""
    for registry, loop in list(default_async_clients.items()):
        if not (core_of(registry).is_closing or loop.is_closed()):
            return "An asyncio client from waypost.connect() was opened"

    for holder in list(default_blocking_clients):
        if holder.opened is not None:
            for desired in core_of(holder.opened).session.desired_state:
                return f"An instance of {desired.instance.service} was registered"

    for observer in list(observers):
        if "registry" not in observer.hook.settings.options:
            return f"A server with a hook for {observer.hook.name} was started"
    return ""


@contextmanager
def moved_clients() -> Generator[None]:
    """Make the clients open new connections from the environment, which end with the block."""
    with read_again():
        close_shared_clients()
        earlier = {holder: holder.take() for holder in list(default_blocking_clients)}
        try:
            yield
        finally:
            close_shared_clients()
            for holder in list(default_blocking_clients):
                holder.replace(earlier.get(holder))
