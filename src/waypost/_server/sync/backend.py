"""What a sync needs of a registry: to follow its instances, and to write copies."""

import asyncio
import importlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, TypeVar

import msgspec

from waypost._server.sync.entries import UNREADABLE, BackendEntry, Entries, Services
from waypost._server.sync.location import Location
from waypost._server.sync.reconciler import SyncStep
from waypost.errors import Invalid, Rejected
from waypost.model import ServiceName

REQUESTS_MAX: Final = 8
"""How many requests a registry gets at the same time, besides watches."""
TIMEOUT_S: Final = 30.0
_UNREADABLE_MAX: Final = 1_000
_T = TypeVar("_T")


class Backend(ABC):
    """A registry, and a live view of it."""

    lag_s = 3.0

    def __init__(self, location: Location) -> None:
        self.location = location
        self.name, self.backend_type = location.name, location.backend_type
        self.is_named = True
        """False while the registry itself has yet to say what it is called."""
        self.services: Services = {}
        self.is_current = False
        """Whether ``services`` is complete and is being kept up to date."""
        self.copies_from: str | None = None
        """The name of the other side, while a sync writes to this one."""
        self.attempts = 0
        """How often ``follow`` has failed; it chooses the next server by that."""
        self.unreadable: dict[str, str] = {}
        """What is not an instance although it is in the place of one, and why."""
        self.listeners: list[Callable[[Iterable[ServiceName]], None]] = []

    @abstractmethod
    async def follow(self) -> None:
        """Connect, call ``show_all``, and show each change.  It ends only with an exception."""

    @abstractmethod
    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """See ``reconciler.BackendView``."""

    @abstractmethod
    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        """Return for each step why it was refused, or nothing; raise if the registry is away."""

    def show_all(self, entries: Iterable[BackendEntry]) -> None:
        found: Services = {}
        for entry in entries:
            found.setdefault(entry.instance.service, {})[entry.key] = entry
        before, self.services, self.is_current = self.services, found, True
        self._notify([name for name in before | found if before.get(name) != found.get(name)])

    def show(self, old: Iterable[BackendEntry], new: Iterable[BackendEntry]) -> None:
        """Replace some entries by others."""
        touched: dict[ServiceName, Entries] = {}
        for entry in old:
            name = entry.instance.service
            touched[name] = self.services.setdefault(name, {})
            touched[name].pop(entry.key, None)
        for entry in new:
            name = entry.instance.service
            touched[name] = self.services.setdefault(name, {})
            touched[name][entry.key] = entry
        for name, entries in touched.items():
            if not entries:
                del self.services[name]
        self._notify(touched)

    def reading(self, what: str) -> "_Reading":
        """Leave out one entry that cannot be read, so that it does not stop all others."""
        return _Reading(self.unreadable, what)

    def _notify(self, names: Iterable[ServiceName]) -> None:
        for listener in self.listeners:
            listener(names)


class _Reading(msgspec.Struct, gc=False):
    """Each entry of a registry passes here, and ``contextmanager`` would be slower."""

    unreadable: dict[str, str]
    what: str

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if error is None:
            self.unreadable.pop(self.what, None)
        elif isinstance(error, UNREADABLE) and len(self.unreadable) < _UNREADABLE_MAX:
            self.unreadable[self.what] = str(error)
        return isinstance(error, UNREADABLE)


class SingleWrites(Backend):
    """A registry that takes one request for each instance."""

    @abstractmethod
    async def put(self, copy: BackendEntry) -> None:
        """Add or replace a copy; raises ``Rejected`` if the registry refuses this one."""

    @abstractmethod
    async def delete(self, entry: BackendEntry) -> None:
        """Remove a copy if it is there; raises like ``put``."""

    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        refusals = [""] * len(steps)

        async def take(number: int) -> None:
            step = steps[number]
            try:
                await (self.put(step.copy) if step.copy else self.delete(step.entry))
            except Rejected as error:
                refusals[number] = error.message

        await for_each(range(len(steps)), take)
        return refusals


async def for_each(items: Iterable[_T], work: Callable[[_T], Awaitable[object]]) -> None:
    """Work on ``REQUESTS_MAX`` items at a time; the first failure ends all."""
    left = iter(list(items))

    async def worker() -> None:
        for item in left:
            await work(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(REQUESTS_MAX):
            tasks.create_task(worker())


def open_backend(location: Location) -> Backend:
    """Make the side for a URL, without connecting yet."""
    backend_type = location.backend_type
    try:
        module = importlib.import_module(f"waypost._server.sync.backends.{backend_type}")
    except ModuleNotFoundError as error:
        raise Invalid(
            f"{backend_type}: {error.name} is not installed here: pip install {error.name}"
        ) from None
    backend: Backend = getattr(module, f"{backend_type.title()}Backend")(location)
    return backend
