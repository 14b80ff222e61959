"""Define the interface that a sync uses to read and write the instances in a registry."""

import asyncio
import importlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import msgspec

from waypost._compat.sync.entries import UNREADABLE, BackendEntry, Entries, Services, SyncStep
from waypost._compat.sync.location import Location
from waypost.errors import Invalid, Rejected
from waypost.model import ServiceName

# The maximum number of concurrent requests to a registry, not counting watches. The limit prevents
# a sync from overloading the registry.
REQUESTS_MAX: Final = 8

# The timeout for a request to a registry. The timeout must be longer than the wait time of Consul's
# blocking queries.
TIMEOUT_S: Final = 30.0

# The reason that a backend gives when it refuses to overwrite or delete an original.
NOT_A_COPY: Final = (
    "The registry has an entry with the same key that the sync did not write. Remove that entry "
    "if it is obsolete."
)

# The maximum number of malformed entries to track. The limit bounds memory use when a watched key
# prefix contains a lot of unrelated data.
_UNREADABLE_MAX: Final = 1_000


class Backend(ABC):
    """A connection to a registry, with a continuously updated view of the registry's instances."""

    lag_s = 3.0  # The maximum time for a write to become visible in `services`, in seconds.

    def __init__(self, location: Location) -> None:
        self.location = location
        self.name = location.name
        self.backend_type = location.backend_type
        # True once `name` is final. Some backends must first fetch the name from the server.
        self.is_named = True
        self.services: Services = {}
        self.is_current = False
        # The name of the source registry if this backend is a sync's target, otherwise None.
        self.copies_from: str | None = None
        # A predicate for the services that the sync covers. Only their copies are renewed.
        self.is_selected: Callable[[ServiceName], bool] = lambda _: True
        # The number of times `follow` has failed. Backends use this count to try a different server
        # address on each attempt.
        self.attempts = 0
        # The parse error for each entry that is not a valid instance, keyed by the entry's name.
        self.unreadable: dict[str, str] = {}
        # The callbacks that receive the names of the changed services.
        self.listeners: list[Callable[[Iterable[ServiceName]], None]] = []

    @abstractmethod
    async def follow(self) -> None:
        """Connect to the registry and keep ``services`` up to date.

        Implementations call ``show_all`` with the initial entries and then ``show`` for each
        change. This method never returns. It raises an exception when the connection fails.
        """

    @abstractmethod
    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """Return the entry that the registry would report after ``copy`` is written to it.

        See ``reconciler.BackendView.stored`` for details.
        """

    @abstractmethod
    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        """Apply the changes in ``steps`` to the registry.

        Return one string per change, which is empty on success and otherwise contains the reason
        for the rejection. Raise an exception if the registry is unreachable.
        """

    def expected_refusal(self, _copy: BackendEntry, /) -> str:
        """Return the reason why the registry will probably reject a copy, or "" if there is none.

        Only previews use this prediction. A running sync attempts the write, because limits depend
        on the server's version and settings.
        """
        return ""

    async def dubbo_mapping(self, _namespace: str, /) -> dict[str, str] | None:
        """Fetch the comma-separated Dubbo applications that provide each interface.

        Return None if this type of registry has no such mapping. The argument is a Nacos namespace.
        """
        return None

    def show_all(self, entries: Iterable[BackendEntry]) -> None:
        """Replace all entries in the view, mark it as current, and notify listeners."""
        services: Services = {}
        for entry in entries:
            services.setdefault(entry.instance.service, {})[entry.key] = entry

        before = self.services
        self.services = services
        self.is_current = True
        names = before | services
        self._notify([name for name in names if before.get(name) != services.get(name)])

    def show(self, old: Iterable[BackendEntry], new: Iterable[BackendEntry]) -> None:
        """Replace the ``old`` entries in the view with the ``new`` ones, and notify listeners."""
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

    def reading(self, what: str) -> _Reading:
        """Return a context manager that records and suppresses parse errors for one entry."""
        return _Reading(self.unreadable, what)

    def _notify(self, names: Iterable[ServiceName]) -> None:
        for listener in self.listeners:
            listener(names)


class _Reading(msgspec.Struct, gc=False):
    """The context manager that ``Backend.reading`` returns.

    One is created for every entry, so this is a class instead of a slower ``@contextmanager``
    function.
    """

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
    """A backend that needs a separate write request for each instance."""

    @abstractmethod
    async def put(self, copy: BackendEntry) -> None:
        """Add or replace a synced instance. Raise ``Rejected`` if the write is rejected."""

    @abstractmethod
    async def delete(self, entry: BackendEntry) -> None:
        """Remove a synced instance if it exists. Raise ``Rejected`` if the request is rejected."""

    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        refusals = [""] * len(steps)

        async def apply_step(number: int) -> None:
            step = steps[number]
            try:
                if step.copy:
                    await self.put(step.copy)
                else:
                    await self.delete(step.entry)
            except Rejected as error:
                refusals[number] = error.message

        await for_each(range(len(steps)), apply_step)
        return refusals


async def for_each[T](items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Call ``work`` for every item, with at most ``REQUESTS_MAX`` concurrent calls.

    If any call fails, the remaining calls are canceled.
    """
    remaining = iter(list(items))

    async def worker() -> None:
        for item in remaining:
            await work(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(REQUESTS_MAX):
            tasks.create_task(worker())


def open_backend(location: Location) -> Backend:
    """Create the backend for a registry URL, without connecting to the registry."""
    backend_type = location.backend_type
    try:
        module = importlib.import_module(f"waypost._compat.sync.backends.{backend_type}")
    except ModuleNotFoundError as error:
        raise Invalid(
            f"The {backend_type} backend requires {error.name}, which is not installed. Run 'pip "
            f"install {error.name}'."
        ) from None

    backend: Backend = getattr(module, f"{backend_type.title()}Backend")(location)
    return backend
