"""Remember the requests that describe this machine, so that they can be sent again.

The journal holds the latest request about each service, check and maintenance flag. A request is
*pending* if the registry has not confirmed it: it arrived during an outage, or the registry has
since lost the agent's session. A confirmed request is forgotten once the catalog no longer lists
its subject, so the agent does not undo a removal by an operator or by a failing check. The latest
removals are kept, because a restored backup brings back what they removed.

Each request is repeated with the token that it arrived with, so the agent's token needs no grant
for any service. The accounts share the space, and take turns when requests are repeated. A request
can therefore overtake an earlier one with another token, and is then repeated once more after it.

The *subject* of a request is the service, check or flag that it changes. A *listing* is the
catalog's list of the instances and checks on this machine. A counter orders the journal's events:
each arrival and each confirmation takes the next *position*. A *mark* is a position that is taken
before a listing is requested, so the listing may lack whatever was confirmed after the mark.
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Container, Iterable, Iterator
from pathlib import Path
from typing import Final, Literal, get_args

import msgspec

from waypost._compat.agent.tunnels import NO_TOKEN, Request
from waypost._compat.consul.agent import NODE_MAINTENANCE
from waypost._compat.consul.bodies import (
    CheckForm,
    ServiceForm,
    decode,
    inline_checks,
    read_check,
    wanted,
)
from waypost._compat.consul.catalog_view import MAINTENANCE
from waypost._compat.consul.names import qualified_id
from waypost._compat.consul.query import ConsulQuery
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.health_checks import abbreviated
from waypost._protocol.native.agent_wire import AgentEntries
from waypost._server.indexes import discard_from
from waypost._server.pki.private_files import replace_private
from waypost._server.tenants import SharedLimit, describe, in_turns, is_address, tenant_of
from waypost.errors import CorruptData, Overloaded

FILE: Final = "registrations"
BYTES_MAX: Final = 16 << 20
"""The maximum size of the journal. One tenant may use half, or about 10,000 registrations."""
REMOVALS_BYTES_MAX: Final = 256 << 10
"""The space for confirmed removals, which fits about 400. Containers rarely reuse their ids."""
_ENTRY_BYTES: Final = 512
"""The approximate memory that an entry uses in addition to its request."""

Kind = Literal["service", "check", "maintenance", "status", "logout"]
"""The kinds of requests, in the order in which they are repeated. Each needs the ones before it.

A logout is last, because it ends the token of the others.
"""
_ORDER: Final = {kind: at for at, kind in enumerate(get_args(Kind))}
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
    """A request that changes one service, check or maintenance flag, or ends a token."""

    kind: Kind
    id: str
    """The id of the service or check, "" for the machine's maintenance flag, or a token's hash."""
    request: Request
    is_removal: bool = False
    """True if the request deregisters its subject, or ends its maintenance."""
    is_inline: bool = False
    """True if the request removes a check that was registered together with its service."""
    account: str = ""
    is_pending: bool = True
    attempts: int = 0
    """The number of times that the request has failed with an error that may be temporary."""
    expired_hash: bytes = b""
    """The hash of a default token that had expired when the request was repeated."""
    arrived_s: float = msgspec.field(default_factory=time.monotonic)
    position: int = 0
    """The position of the request's arrival in the journal's sequence of events."""
    confirmed: int = 0
    """The position of the registry's confirmation, or 0 if this process has received none."""

    @property
    def key(self) -> tuple[Kind, str, str]:
        """The subject. It includes the token, so that no client can replace another's entry."""
        return self.kind, self.id, self.request.token

    @property
    def size(self) -> int:
        request = self.request
        head = len(request.token) + sum(len(value) for _, value in request.headers)
        return _ENTRY_BYTES + len(self.id) + head + len(request.body) + 2 * len(request.target)

    def has_expired(self, listed: AgentEntries) -> bool:
        """Return True if this status is older than its check's TTL, or the check is not listed."""
        ttl_ms = listed.ttls_ms.get(abbreviated(self.id), 0)
        return time.monotonic() - self.arrived_s >= ttl_ms / 1000


class _Saved(msgspec.Struct):
    session: str
    entries: list[Entry]
    namespace: str | None = None


def entry_of(path: str, request: Request) -> Entry | None:
    """Return the entry for a request, or None if it is not about this machine.

    Raises:
        ConsulError: The body is invalid.
    """
    is_logout = request.method == "POST" and path == "/v1/acl/logout"
    if is_logout and request.token not in ("", NO_TOKEN):
        # Nomad never repeats a logout. The id keeps the logouts of different tokens apart.
        subject = sha256_of(request.token).hex()[:16]
        return Entry("logout", subject, _without_body(request), is_removal=True)

    if request.method != "PUT" or not path.startswith("/v1/agent/"):
        return None

    path = path.removeprefix("/v1/agent/")
    if path == "service/register":
        return Entry("service", wanted(decode(request.body, ServiceForm)).service_id, request)
    if path == "check/register":
        form = decode(request.body, CheckForm)
        return Entry("check", form.check_id, request)
    if path == "maintenance":
        return _maintenance("", request)

    noun, _, rest = path.partition("/")
    verb, _, subject = rest.partition("/")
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
    """Drop a body that the registry ignores, so that it takes no space from other removals."""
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
        """The id of the session at the latest ``reconcile``. It begins with the registry's id."""
        self._namespace: str | None = None
        """The agent's namespace when the entries arrived, or None if it is not known yet."""
        self._loaded = 0
        """A position after the entries from the file, and before all others."""
        self._entries: dict[tuple[Kind, str, str], Entry] = {}
        self._by_subject: dict[tuple[Kind, str], dict[str, Entry]] = {}
        """The entries about each subject by token, in order of arrival."""
        self._pending: dict[str, dict[tuple[Kind, str, str], Entry]] = {}
        """The pending entries of each token."""
        self._sizes = SharedLimit(BYTES_MAX)
        self._events = itertools.count(1)
        self._changed: dict[str, int] = {}
        """The position of each tenant's latest confirmation that may have added a check."""
        self._is_saved = False
        self._saving = asyncio.Lock()

        if self._file is not None and self._file.exists():
            self._load(self._file)

    def _load(self, file: Path) -> None:
        try:
            saved = msgspec.msgpack.decode(file.read_bytes(), type=_Saved)
        except msgspec.DecodeError as error:
            raise CorruptData(
                f"The file {file} is damaged ({error}). Delete it, and restart the "
                "programs that register through this agent."
            ) from None

        self._session = saved.session
        self._namespace = saved.namespace
        for entry in saved.entries:
            entry.confirmed = 0
            self._insert(entry)
        self._loaded = self.mark()

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def cluster(self) -> str:
        """The id of the latest registry that has accepted the agent, or "" if none has."""
        return self._session.rpartition(":")[0]

    def mark(self) -> int:
        """Return a position that is after all confirmations so far."""
        return next(self._events)

    def has_changed_since(self, mark: int, account: str) -> bool:
        """Return True if a listing from position ``mark`` may lack a check of an account."""
        return self._changed.get(tenant_of(account), 0) > mark

    def has_pending_registration(self) -> bool:
        for entries in self._pending.values():
            for entry in entries.values():
                if entry.kind in ("service", "check") and not entry.is_removal:
                    return True
        return False

    def _has_room(self, entry: Entry) -> bool:
        before = self._entries.get(entry.key)
        growth = entry.size - (0 if before is None else before.size)
        return growth <= self._sizes.room(entry.account)

    def require_room(self, entry: Entry) -> None:
        """Raise ``Overloaded`` if an entry exceeds its account's share."""
        if not self._has_room(entry):
            raise Overloaded(
                f"This agent has no room for more registrations of {describe(entry.account)}. "
                "Deregister some services."
            )

    def add(self, entry: Entry) -> None:
        """Add a pending entry. If it exceeds its account's share, only drop the one it replaces.

        That applies to removals, and to concurrent requests that have all passed ``require_room``.
        """
        has_room = self._has_room(entry)
        if (before := self._entries.get(entry.key)) is not None:
            self.drop(before)
        if entry.kind == "check" and entry.is_removal:
            # A check that had no entry of its own must have been registered with its service.
            entry.is_inline = before is None or before.is_inline

        if has_room:
            self._insert(entry)
            if entry.kind != "status":
                self._is_saved = False
        else:
            # The entry is not stored, but ``confirm`` still compares its position with others.
            entry.position = self.mark()

    def _insert(self, entry: Entry) -> None:
        entry.position = self.mark()
        self._entries[entry.key] = entry
        self._by_subject.setdefault((entry.kind, entry.id), {})[entry.request.token] = entry
        self._sizes.add(entry.account, entry.size)
        self._set_pending(entry, entry.is_pending)

    def _set_pending(self, entry: Entry, is_pending: bool) -> None:
        entry.is_pending = is_pending
        token = entry.request.token
        if self._entries.get(entry.key) is not entry:
            return  # The entry was replaced or dropped, or had no room.
        if is_pending:
            self._pending.setdefault(token, {})[entry.key] = entry
        else:
            discard_from(self._pending, token, entry.key)

    def _assign(self, entry: Entry, account: str) -> None:
        """Count an entry toward the account of its confirmed token, if that account has room."""
        self._sizes.add(entry.account, -entry.size)
        if entry.size <= self._sizes.room(account):
            entry.account = account
        self._sizes.add(entry.account, entry.size)

    def confirm(self, entry: Entry, *, has_effect: bool = True) -> None:
        """Record that the registry has applied an entry, and drop the entries that it replaces.

        ``has_effect`` is false for a removal whose subject was already gone.
        """
        self._set_pending(entry, False)
        if entry.kind == "logout":
            self.drop(entry)
            return

        entry.confirmed = self.mark()
        tenant = tenant_of(entry.account)
        if entry.kind != "status":
            self._changed[tenant] = entry.confirmed
            self._is_saved = False

        content = entry.request.target, entry.request.body
        for other in self._about(entry.kind, entry.id):
            if other.position > entry.position:
                # ``other`` arrived later, but may have been applied first. This entry has then
                # overwritten it, so ``other`` must be sent again.
                self._set_pending(other, other.is_pending or has_effect)
                continue
            # A client whose token is rotated sends the same request with each token.
            is_repeated = (other.request.target, other.request.body) == content
            is_earlier = other is not entry and not other.is_pending
            if is_repeated and is_earlier and tenant_of(other.account) == tenant:
                self.drop(other)

        # Registering a check makes the tenant's earlier removals of that check obsolete.
        for check_id, _ in _checks_of(entry):
            for other in self._about("check", check_id):
                is_undone = other.is_removal and other.position < entry.position
                if is_undone and tenant_of(other.account) == tenant:
                    self.drop(other)

    def _about(self, kind: Kind, subject: str) -> list[Entry]:
        return list(self._by_subject.get((kind, subject), {}).values())

    def awaits_subject_of(self, entry: Entry) -> bool:
        """Return True if the subject of an entry has a pending registration."""
        return any(
            other.is_pending and not other.is_removal for other in self._about(entry.kind, entry.id)
        )

    def drop(self, entry: Entry) -> None:
        if self._entries.get(entry.key) is entry:
            self._set_pending(entry, False)
            del self._entries[entry.key]
            discard_from(self._by_subject, (entry.kind, entry.id), entry.request.token)
            self._sizes.add(entry.account, -entry.size)
            if entry.kind != "status":
                self._is_saved = False

    def clear(self) -> None:
        """Forget all requests, because the machine has left."""
        for entry in list(self._entries.values()):
            self.drop(entry)

    def use_namespace(self, namespace: str) -> None:
        """Forget the requests from another namespace, because a replay would move them to this one.

        The pending requests of this run remain, as no namespace has been applied to them.
        """
        if self._namespace not in (None, namespace):
            for entry in list(self._entries.values()):
                is_from_earlier_run = entry.position < self._loaded
                if entry.kind != "logout" and (entry.confirmed or is_from_earlier_run):
                    self.drop(entry)

        if self._namespace != namespace:
            self._is_saved = False
        self._namespace = namespace

    def has_pending(self, default_hash: bytes, token: str | None = None) -> bool:
        """Return True if ``pending`` has an entry with a token, or by default with any token."""
        tokens = self._pending if token is None else (token,)
        return any(any(self._sendable(pending_token, default_hash)) for pending_token in tokens)

    def _sendable(self, token: str, default_hash: bytes) -> Iterable[Entry]:
        """Return a token's pending entries, except those that wait for a new default token."""
        entries = self._pending.get(token, {}).values()
        return (entry for entry in entries if entry.expired_hash != default_hash)

    def pending(
        self, default_hash: bytes, account_of: Callable[[Request], str], held: Container[str]
    ) -> list[Entry]:
        """Return the pending entries in the order in which they should be sent.

        Skip the ``held`` tokens, and the entries that wait for a successor of the default token
        with this hash. If a node has confirmed a token meanwhile, also move the token's entries to
        the confirmed account.
        """
        entries = list[Entry]()
        accounts = dict[str, str]()
        for token in self._pending:
            if token in held:
                continue
            sendable = list(self._sendable(token, default_hash))
            if not sendable:
                continue
            entries += sendable

            first = sendable[0]
            account = account_of(first.request)
            if is_address(account):  # No node has confirmed the token.
                accounts[token] = first.account
                continue
            accounts[token] = account
            for entry in sendable:
                if entry.account != account:
                    self._assign(entry, account)

        entries.sort(key=lambda entry: (_ORDER[entry.kind], entry.position))
        return in_turns(entries, lambda entry: accounts[entry.request.token])

    def reconcile(self, session: str, listed: AgentEntries, mark: int) -> bool:
        """Compare the journal with the catalog, which was read after position ``mark``.

        Return True if the session is new, so that the registry may have lost registrations.
        """
        entries = list(self._entries.values())
        instances = set(listed.instances)

        def is_listed(entry: Entry) -> bool:
            if entry.kind == "check":
                return abbreviated(entry.id) in listed.ttls_ms
            if entry.kind == "maintenance":
                # An operator's maintenance has no check. It is stored as an override instead.
                check_id = MAINTENANCE + entry.id if entry.id else NODE_MAINTENANCE
                return abbreviated(check_id) in listed.ttls_ms
            ids = entry.id, qualified_id(entry.id, self._name)
            return not instances.isdisjoint(map(abbreviated, ids))

        # The listing includes the confirmations up to ``mark``, so keep only the later ones.
        self._changed = {
            tenant: position for tenant, position in self._changed.items() if position > mark
        }

        if session != self._session:
            self._session = session
            self._is_saved = False
            self._repeat_all(entries, is_listed)
            return True

        self._drop_obsolete(entries, listed, mark, is_listed)
        return False

    def _drop_obsolete(
        self,
        entries: list[Entry],
        listed: AgentEntries,
        mark: int,
        is_listed: Callable[[Entry], bool],
    ) -> None:
        """Drop the confirmed entries that no longer agree with the listing."""
        tokens_with_services = {
            entry.request.token
            for entry in entries
            if entry.kind == "service" and not entry.is_removal
        }
        removals: list[Entry] = []
        for entry in reversed(entries):
            if entry.is_pending or entry.confirmed > mark:
                continue  # The listing may not show this entry's effect yet.

            if entry.kind == "status":
                is_needed = not entry.has_expired(listed)
            elif not entry.is_removal:
                is_needed = is_listed(entry)
            else:
                is_needed = not is_listed(entry)
                # Repeating a service's registration would bring back its inline checks. The removal
                # of such a check is therefore exempt from the limit while its token has a service.
                must_stay = entry.is_inline and entry.request.token in tokens_with_services
                if is_needed and not must_stay:
                    removals.append(entry)

            if not is_needed:
                self.drop(entry)

        self._limit_removals(removals)

    def _repeat_all(self, entries: list[Entry], is_listed: Callable[[Entry], bool]) -> None:
        """Make the entries pending, except for removals whose subject is gone for good."""
        added = {(entry.kind, entry.id) for entry in entries if not entry.is_removal}
        for entry in entries:
            may_return = entry.is_inline or (entry.kind, entry.id) in added
            if not entry.is_removal or may_return or is_listed(entry):
                self._set_pending(entry, True)

    def _limit_removals(self, removals: list[Entry]) -> None:
        """Drop the confirmed removals that exceed their space. The list has the newest first."""
        size = 0
        for entry in in_turns(removals, lambda entry: entry.account, lambda entry: entry.size):
            size += entry.size
            if size > REMOVALS_BYTES_MAX:
                self.drop(entry)

    async def save(self) -> None:
        """Write the journal to its file if it has changed. Raise ``OSError`` on failure."""
        if self._file is None:
            return
        async with self._saving:
            if self._is_saved:
                return

            # The status of a TTL check changes often, and is outdated after a restart.
            entries = [entry for entry in self._entries.values() if entry.kind != "status"]
            saved = _Saved(self._session, entries, self._namespace)
            content = msgspec.msgpack.encode(saved)
            self._is_saved = True
            try:
                await asyncio.to_thread(replace_private, self._file, content)
            except OSError:
                self._is_saved = False
                raise
