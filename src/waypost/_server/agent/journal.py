"""Remember the requests that describe this machine, so that they can be sent again.

The journal holds the latest request about each service, check and maintenance flag. A request is
*pending* if the registry has not confirmed it: it arrived during an outage, or the registry has
since lost the agent's session. A confirmed request is forgotten once the catalog no longer lists
its subject, so the agent does not undo a removal by an operator or by a failing check. The latest
removals are kept, because a restored backup brings back what they removed.

Each request is repeated with the token that it arrived with, so the agent's token needs no grant
for any service.
"""

import asyncio
import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal, get_args

import msgspec

from waypost._protocol.health_checks import abbreviated
from waypost._protocol.wire import AgentEntries
from waypost._server.agent.tunnels import Request
from waypost._server.api.consul.agent import NODE_MAINTENANCE
from waypost._server.api.consul.bodies import (
    CheckForm,
    ServiceForm,
    decode,
    inline_checks,
    read_check,
    wanted,
)
from waypost._server.api.consul.catalog_view import MAINTENANCE
from waypost._server.api.consul.names import qualified_id
from waypost._server.api.consul.query import ConsulQuery
from waypost._server.pki.private_files import replace_private
from waypost.errors import CorruptData, Overloaded

FILE: Final = "registrations"
BYTES_MAX: Final = 16 << 20
"""The maximum size of the journal. One token may use half, or about 10,000 registrations."""
REMOVALS_BYTES_MAX: Final = 256 << 10
"""The space for confirmed removals, which fits about 400. Containers rarely reuse their ids."""
_ENTRY_BYTES: Final = 512
"""The approximate memory that an entry uses in addition to its request."""

Kind = Literal["service", "check", "maintenance", "status"]
"""The kinds of requests, in the order in which they are repeated. Each needs the ones before it."""
_KINDS_BY_PATH: Final[dict[str, Kind]] = {
    "service/deregister": "service",
    "service/maintenance": "maintenance",
    "check/deregister": "check",
    "check/pass": "status",
    "check/warn": "status",
    "check/fail": "status",
    "check/update": "status",
}


class Entry(msgspec.Struct):
    """A request that changes one service, check or maintenance flag."""

    kind: Kind
    id: str
    """The id of the service or check, or "" for the maintenance flag of the whole machine."""
    request: Request
    is_removal: bool = False
    """True if the request deregisters its subject, or ends its maintenance."""
    is_inline: bool = False
    """True if the request removes a check that was registered together with its service."""
    is_pending: bool = True
    attempts: int = 0
    """The number of times that the request has failed with an error that may be temporary."""
    expired_hash: bytes = b""
    """The hash of a default token that had expired when the request was repeated."""
    arrived_s: float = msgspec.field(default_factory=time.monotonic)
    confirmed: int = 0
    """The position of the registry's confirmation in the journal's sequence of events."""

    @property
    def key(self) -> tuple[Kind, str, str]:
        """The subject. It includes the token, so that no client can replace another's entry."""
        return self.kind, self.id, self.request.token

    @property
    def size(self) -> int:
        return _ENTRY_BYTES + len(self.request.body) + 2 * len(self.request.target)

    def has_expired(self, listed: AgentEntries) -> bool:
        """Return True if this status is older than its check's TTL, or the check is not listed."""
        ttl_ms = listed.ttls_ms.get(abbreviated(self.id), 0)
        return time.monotonic() - self.arrived_s >= ttl_ms / 1000


class _Saved(msgspec.Struct):
    session: str
    entries: list[Entry]


def entry_of(path: str, request: Request) -> Entry | None:
    """Return the entry for a request, or None if it is not about this machine.

    Raises:
        ConsulError: The body is invalid.
    """
    if request.method != "PUT" or not path.startswith("/v1/agent/"):
        return None
    path = path.removeprefix("/v1/agent/")
    if path == "service/register":
        return Entry("service", wanted(decode(request.body, ServiceForm)).service_id, request)
    if path == "check/register":
        form = decode(request.body, CheckForm)
        return Entry("check", form.checkid or form.id or form.name, request)
    if path == "maintenance":
        return _maintenance("", request)
    noun, verb, subject, *_ = [*path.split("/", 2), "", ""]
    kind = _KINDS_BY_PATH.get(f"{noun}/{verb}")
    if not (kind and subject):
        return None
    if kind == "maintenance":
        return _maintenance(subject, request)
    if kind == "status":
        return Entry(kind, subject, request)
    return Entry(kind, subject, _without_body(request), is_removal=True)


def _maintenance(service_id: str, request: Request) -> Entry:
    is_on = ConsulQuery(request.target.partition(b"?")[2], {}).is_set("enable")
    return Entry("maintenance", service_id, _without_body(request), is_removal=not is_on)


def _without_body(request: Request) -> Request:
    """Drop a body that the registry ignores, because a removal is kept even in a full journal."""
    return msgspec.structs.replace(request, body=b"")


def validate_checks(entry: Entry) -> None:
    """Raise ``ConsulError`` if the registry would reject a check in a registration."""
    for _, form in _checks_of(entry):
        read_check(form, "check", "", "service/instance")


def _checks_of(entry: Entry) -> list[tuple[str, CheckForm]]:
    """Return the id and the definition of each check that an entry registers."""
    if entry.is_removal or entry.kind not in ("service", "check"):
        return []
    if entry.kind == "check":
        return [(entry.id, decode(entry.request.body, CheckForm))]
    return inline_checks(entry.id, decode(entry.request.body, ServiceForm))


class Journal:
    """The entries of one agent, in order of arrival."""

    def __init__(self, name: str, data_dir: Path | None) -> None:
        """Load the journal from ``data_dir``, or keep it in memory if that is None."""
        self._name = name
        self._file = None if data_dir is None else data_dir / FILE
        self._session: str = ""
        self._entries: dict[tuple[Kind, str, str], Entry] = {}
        self._events = itertools.count(1)
        self._changed = 0
        """The position of the latest confirmation that may have added a check."""
        self._is_saved = False
        self._saving = asyncio.Lock()
        if self._file is not None and self._file.exists():
            try:
                saved = msgspec.msgpack.decode(self._file.read_bytes(), type=_Saved)
            except msgspec.DecodeError as error:
                raise CorruptData(
                    f"The file {self._file} is damaged ({error}). Delete it, and restart the "
                    "programs that register through this agent."
                ) from None
            self._session = saved.session
            for entry in saved.entries:
                entry.confirmed = 0
                self._entries[entry.key] = entry

    @property
    def cluster(self) -> str:
        """The id of the latest registry that has accepted the agent, or "" if none has."""
        return self._session.rpartition(":")[0]

    def mark(self) -> int:
        """Return a position that is after all confirmations so far."""
        return next(self._events)

    def has_changed_since(self, mark: int) -> bool:
        """Return True if a listing from position ``mark`` may lack a check."""
        return self._changed > mark

    def require_room(self, entry: Entry) -> None:
        """Raise ``Overloaded`` if the journal cannot take an entry.

        A token may hold only as much as remains free, so one client cannot lock out the others.
        """
        before = self._entries.get(entry.key)
        if before is not None and entry.size <= before.size:
            return
        after = [entry, *(each for each in self._entries.values() if each is not before)]
        own = sum(each.size for each in after if each.request.token == entry.request.token)
        if own > BYTES_MAX - sum(each.size for each in after):
            raise Overloaded(
                "This agent has no room for more registrations with this token. Deregister some "
                "services."
            )

    def add(self, entry: Entry) -> None:
        """Add a pending entry."""
        before = self._entries.pop(entry.key, None)
        if entry.kind == "check" and entry.is_removal:
            entry.is_inline = before is None or before.is_inline
        self._entries[entry.key] = entry
        self._is_saved &= entry.kind == "status"

    def confirm(self, entry: Entry) -> None:
        """Record that the registry has applied an entry, and drop the entries that it replaces."""
        entry.is_pending, entry.confirmed = False, self.mark()
        if entry.kind != "status":
            self._changed, self._is_saved = entry.confirmed, False
        if self._entries.get(entry.key) is not entry:
            return  # A newer request arrived while this one was being sent.
        check_ids = {check_id for check_id, _ in _checks_of(entry)}
        for older in list(itertools.takewhile(lambda e: e is not entry, self._entries.values())):
            # A client whose token is rotated sends the same request with each token.
            is_repeated = (older.request.target, older.request.body) == (
                entry.request.target,
                entry.request.body,
            )
            is_undone = older.kind == "check" and older.is_removal and older.id in check_ids
            if is_undone or (is_repeated and not older.is_pending):
                self.drop(older)

    def drop(self, entry: Entry) -> None:
        if self._entries.get(entry.key) is entry:
            del self._entries[entry.key]
            self._is_saved &= entry.kind == "status"

    def pending(self, default_hash: bytes) -> Iterator[Entry]:
        """Yield the pending entries in order, including those that are added meanwhile.

        Skip the entries that wait for a successor of the default token with this hash.
        """
        while batch := [
            e for e in self._entries.values() if e.is_pending and e.expired_hash != default_hash
        ]:
            batch.sort(key=lambda each: get_args(Kind).index(each.kind))
            yield from (each for each in batch if self._entries.get(each.key) is each)

    def reconcile(self, session: str, listed: AgentEntries, mark: int) -> None:
        """Compare the journal with the catalog, which was read after position ``mark``."""
        entries, instances = list(self._entries.values()), set(listed.instances)

        def is_listed(entry: Entry) -> bool:
            if entry.kind == "check":
                return abbreviated(entry.id) in listed.ttls_ms
            if entry.kind == "maintenance":
                # An operator's maintenance has no check. It is stored as an override instead.
                check_id = MAINTENANCE + entry.id if entry.id else NODE_MAINTENANCE
                return abbreviated(check_id) in listed.ttls_ms
            ids = entry.id, qualified_id(entry.id, self._name)
            return not instances.isdisjoint(map(abbreviated, ids))

        if session != self._session:
            self._session, self._is_saved = session, False
            added = {(e.kind, e.id) for e in entries if not e.is_removal}
            for entry in entries:
                may_return = entry.is_inline or (entry.kind, entry.id) in added
                entry.is_pending |= not entry.is_removal or may_return or is_listed(entry)
            return
        owners = {e.request.token for e in entries if e.kind == "service" and not e.is_removal}
        removals_bytes = 0
        for entry in reversed(entries):
            if entry.is_pending or entry.confirmed > mark:
                continue
            if entry.kind == "status":
                is_needed = not entry.has_expired(listed)
            elif not entry.is_removal:
                is_needed = is_listed(entry)
            elif entry.is_inline and entry.request.token in owners:
                # Repeating an earlier registration would bring back a check that came with it.
                is_needed = not is_listed(entry)
            else:
                removals_bytes += entry.size
                is_needed = not is_listed(entry) and removals_bytes <= REMOVALS_BYTES_MAX
            if not is_needed:
                self.drop(entry)

    async def save(self) -> None:
        """Write the journal to its file if it has changed. Raise ``OSError`` on failure."""
        if self._file is None:
            return
        async with self._saving:
            if self._is_saved:
                return
            # The status of a TTL check changes often, and is outdated after a restart.
            entries = [each for each in self._entries.values() if each.kind != "status"]
            content, self._is_saved = msgspec.msgpack.encode(_Saved(self._session, entries)), True
            try:
                await asyncio.to_thread(replace_private, self._file, content)
            except OSError:
                self._is_saved = False
                raise
