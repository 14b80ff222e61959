"""Remember the registrations that were made through an agent, so that they can be sent again.

The journal keeps the requests that change a service, a check or a maintenance flag of this machine,
and the logouts. For example, ``PUT /v1/agent/service/deregister/web-1`` becomes a removal with the
kind "service" and the id "web-1". The journal holds the latest request about each such subject,
separately for each token. An account and a tenant may each fill only a share of the journal.

A request is pending while the registry may lack it, and confirmed once the registry has applied it.
One counter gives each arrival and each confirmation its position, so the order of any two is known.
"""

import asyncio
import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal, get_args

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.health_checks import abbreviated
from waypost._base.protocol.native.agent_wire import AgentEntries
from waypost._compat.agent.tunnels import NO_TOKEN, Request
from waypost._compat.consul.agent_services import NODE_MAINTENANCE
from waypost._compat.consul.bodies import decode
from waypost._compat.consul.check_forms import CheckForm, read_check
from waypost._compat.consul.check_view import MAINTENANCE
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.names import qualified_id
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.service_forms import ServiceForm, inline_checks, validate_service_form
from waypost._server.indexes import discard_from
from waypost._server.pki.private_files import replace_private
from waypost._server.tenants import SharedLimit, describe, tenant_of
from waypost.errors import CorruptData, Overloaded
from waypost.model._limits import CHECKS_PER_OWNER_MAX

_ENTRY_BYTES: Final = 512

# The kinds of requests, in the order in which they are repeated. Each needs the ones before it. A
# "status" is an update of a TTL check. A logout is last, because it ends the token of the others.
Kind = Literal["service", "check", "maintenance", "status", "logout"]

KIND_ORDER: Final = {kind: at for at, kind in enumerate(get_args(Kind))}
_KINDS_BY_PATH: Final[dict[str, Kind]] = {
    "service/deregister": "service",
    "service/maintenance": "maintenance",
    "check/deregister": "check",
    "check/pass": "status",
    "check/warn": "status",
    "check/fail": "status",
    "check/update": "status",
}

FILE: Final = "registrations"

# The maximum size of the journal. One tenant may use half, or about 10,000 registrations.
BYTES_MAX: Final = 16 << 20

_Key = tuple[Kind, str, str]  # The kind and id of an entry's subject, and its token.


class Entry(msgspec.Struct):
    """A request that changes one service, check or maintenance flag, or ends a token."""

    kind: Kind
    # The id of the service or check, "" for the machine's maintenance flag, or a token's hash.
    id: str
    request: Request
    # True if the request deregisters its subject, or ends its maintenance.
    is_removal: bool = False
    # True if the request removes a check that was registered together with its service.
    is_inline: bool = False
    account: str = ""  # The identity or client address whose share of the journal this entry uses.
    is_pending: bool = True

    # The number of times that the request has failed with an error that may be temporary.
    attempts: int = 0

    # The hash of the agent's default token, if the request failed because it had expired.
    expired_hash: bytes = b""
    arrived_s: float = msgspec.field(default_factory=time.monotonic)
    # The position of the request's arrival in the journal's sequence of events.
    arrival_position: int = msgspec.field(default=0, name="position")
    # The position of the registry's confirmation, or 0 if this process has received none.
    confirmation_position: int = msgspec.field(default=0, name="confirmed")

    @property
    def key(self) -> _Key:
        """The subject. It includes the token, so that no client can replace another's entry."""
        return self.kind, self.id, self.request.token

    @property
    def size(self) -> int:
        """An estimate of the memory that the entry uses, in bytes."""
        request = self.request
        head = len(request.token) + sum(len(value) for _, value in request.headers)
        return _ENTRY_BYTES + len(self.id) + head + len(request.body) + 2 * len(request.target)

    def waits_for_new_token(self, default_hash: bytes) -> bool:
        """Return True if the request has failed with this default token, which has expired."""
        return self.expired_hash == default_hash

    def has_expired(self, listed: AgentEntries) -> bool:
        """Return True if this status is older than its check's TTL, or the check is not listed."""
        ttl_ms = listed.ttls_ms.get(abbreviated(self.id), 0)
        return time.monotonic() - self.arrived_s >= ttl_ms / 1000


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
        return Entry(
            "service", validate_service_form(decode(request.body, ServiceForm)).service_id, request
        )
    if path == "check/register":
        return Entry("check", decode(request.body, CheckForm).check_id, request)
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
    checks = checks_of(entry)
    if len(checks) > CHECKS_PER_OWNER_MAX:
        raise ConsulError(
            400,
            f"The service has {len(checks)} checks, but the limit is {CHECKS_PER_OWNER_MAX}. "
            "Register fewer checks.",
        )

    for _, form in checks:
        # Only the form is validated, so the other arguments are placeholders.
        read_check(form, check_id="check", name="", alias="service/instance")


def checks_of(entry: Entry) -> list[tuple[str, CheckForm]]:
    """Return the id and the definition of each check that an entry registers."""
    if entry.is_removal or entry.kind not in ("service", "check"):
        return []
    if entry.kind == "check":
        return [(entry.id, decode(entry.request.body, CheckForm))]
    return inline_checks(entry.id, decode(entry.request.body, ServiceForm))


class ListedSubjects:
    """The services, checks and maintenance flags that the catalog lists on one machine."""

    def __init__(self, listing: AgentEntries, machine: str) -> None:
        self._machine = machine
        self._instance_ids = set(listing.instances)
        self._check_ids = listing.ttls_ms.keys()  # It has every check, also those without a TTL.

    def has_subject_of(self, entry: Entry) -> bool:
        if entry.kind == "check":
            return abbreviated(entry.id) in self._check_ids
        if entry.kind == "maintenance":
            # A maintenance flag is listed as a check with a fixed id. An operator's maintenance is
            # stored as an override instead, so it counts as not listed.
            check_id = MAINTENANCE + entry.id if entry.id else NODE_MAINTENANCE
            return abbreviated(check_id) in self._check_ids

        possible_ids = entry.id, qualified_id(entry.id, self._machine)
        return not self._instance_ids.isdisjoint(map(abbreviated, possible_ids))


class _Saved(msgspec.Struct):
    session: str
    entries: list[Entry]
    namespace: str | None = None


class Journal:
    """The entries of one agent, in order of arrival.

    Entries of the kind "status", which update TTL checks, are never saved. Changing one therefore
    does not cause a write.
    """

    def __init__(self, data_dir: Path | None) -> None:
        """Load the journal from ``data_dir``, or keep it in memory if that is None."""
        # The entries and their indexes. ``_insert`` and ``drop`` keep them in step.
        self._entries: dict[_Key, Entry] = {}
        # The entries about each subject by token, in order of arrival.
        self._by_subject: dict[tuple[Kind, str], dict[str, Entry]] = {}
        self.pending_by_token: dict[str, dict[_Key, Entry]] = {}
        self._sizes = SharedLimit(BYTES_MAX)

        # The order of events.
        self._positions = itertools.count(1)
        # The position at which loading ended. Entries before it are from an earlier process.
        self._load_position = 0
        # The position of each tenant's latest confirmation that may have added a check.
        self._last_confirmed_by_tenant: dict[str, int] = {}

        # The file, and what it stores besides the entries.

        # The id of the agent's latest session. It begins with the registry's id.
        self._session: str = ""
        # The agent's namespace when the entries arrived, or None if it is not known yet.
        self._namespace: str | None = None
        self._file = None if data_dir is None else data_dir / FILE
        self._is_saved = False
        self._saving = asyncio.Lock()

        if self._file is not None and self._file.exists():
            self._load(self._file)

    def _load(self, file: Path) -> None:
        try:
            saved = msgspec.msgpack.decode(file.read_bytes(), type=_Saved)
        except UNDECODABLE as error:
            raise CorruptData(
                f"The file {file} is damaged ({error}). Delete it, and restart the "
                "programs that register through this agent."
            ) from None

        self._session = saved.session
        self._namespace = saved.namespace
        for entry in saved.entries:
            entry.confirmation_position = 0
            self._insert(entry)
        self._load_position = self.next_position()

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def cluster(self) -> str:
        """The id of the latest registry that has accepted the agent, or "" if none has."""
        return self._session.rpartition(":")[0]

    def next_position(self) -> int:
        """Advance the counter, and return a position that is after all events so far."""
        return next(self._positions)

    def has_changed_since(self, position: int, account: str) -> bool:
        """Return True if the tenant of an account may have added a check after a position."""
        return self._last_confirmed_by_tenant.get(tenant_of(account), 0) > position

    def forget_changes_until(self, position: int) -> None:
        """Free the memory that ``has_changed_since`` needs only for earlier positions."""
        self._last_confirmed_by_tenant = {
            tenant: confirmed_at
            for tenant, confirmed_at in self._last_confirmed_by_tenant.items()
            if confirmed_at > position
        }

    def has_pending(self, default_hash: bytes, token: str | None = None) -> bool:
        """Return True if there is a request to send with this token (None: with any token).

        ``default_hash`` is the hash of the token that the agent lends to clients without one.
        """
        tokens = self.pending_by_token if token is None else (token,)
        for pending_token in tokens:
            for entry in self.pending_by_token.get(pending_token, {}).values():
                if not entry.waits_for_new_token(default_hash):
                    return True
        return False

    def has_pending_registration(self) -> bool:
        for entries in self.pending_by_token.values():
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

    def move_if_room(self, entry: Entry, account: str) -> None:
        """Count an entry toward another account, unless that account's share is full."""
        self._sizes.add(entry.account, -entry.size)
        if entry.size <= self._sizes.room(account):
            entry.account = account
        self._sizes.add(entry.account, entry.size)

    def add(self, entry: Entry) -> None:
        """Replace the entry that has the same subject and token with a new, pending one.

        If the account's share is full, the new entry is silently not stored. Callers that need it
        to be stored must call ``require_room`` first.
        """
        has_room = self._has_room(entry)
        before = self._entries.get(entry.key)
        if before is not None:
            self.drop(before)  # It is outdated, even if there is no room for the new entry.

        if entry.kind == "check" and entry.is_removal:
            # Record whether the removed check was registered as a part of its service. That must be
            # so if the check had no entry of its own.
            entry.is_inline = before is None or before.is_inline

        if has_room:
            self._insert(entry)
            if entry.kind != "status":
                self._is_saved = False
        else:
            # The entry is not stored, but ``confirm`` still compares its position with others.
            entry.arrival_position = self.next_position()

    def _insert(self, entry: Entry) -> None:
        entry.arrival_position = self.next_position()
        self._entries[entry.key] = entry
        self._by_subject.setdefault((entry.kind, entry.id), {})[entry.request.token] = entry
        self._sizes.add(entry.account, entry.size)
        self.set_pending(entry, is_pending=entry.is_pending)

    def set_pending(self, entry: Entry, *, is_pending: bool) -> None:
        entry.is_pending = is_pending
        token = entry.request.token
        if self._entries.get(entry.key) is not entry:
            return  # The entry was replaced or dropped, or had no room.
        if is_pending:
            self.pending_by_token.setdefault(token, {})[entry.key] = entry
        else:
            discard_from(self.pending_by_token, token, entry.key)

    def confirm(self, entry: Entry, *, has_effect: bool = True) -> None:
        """Record that the registry has applied an entry, and update the related entries.

        ``has_effect`` is false for a removal whose subject was already gone.
        """
        self.set_pending(entry, is_pending=False)
        if entry.kind == "logout":
            self.drop(entry)
            return

        entry.confirmation_position = self.next_position()
        if entry.kind != "status":
            self._last_confirmed_by_tenant[tenant_of(entry.account)] = entry.confirmation_position
            self._is_saved = False

        if has_effect:
            self._resend_later_entries(entry)
        self._drop_earlier_duplicates(entry)
        self._drop_undone_check_removals(entry)

    def _resend_later_entries(self, confirmed: Entry) -> None:
        """Make the entries pending that have the same subject and arrived later.

        Requests with different tokens can reach the registry out of order. If a later request was
        applied first, the confirmed entry has just overwritten it.
        """
        for other in self._about(confirmed.kind, confirmed.id):
            if other.arrival_position > confirmed.arrival_position:
                self.set_pending(other, is_pending=True)

    def _drop_earlier_duplicates(self, confirmed: Entry) -> None:
        """Drop the tenant's earlier confirmed copies of a request.

        A client whose token is rotated sends the same request with each token, and each token would
        otherwise leave an entry behind.
        """
        tenant = tenant_of(confirmed.account)
        content = confirmed.request.target, confirmed.request.body
        for other in self._about(confirmed.kind, confirmed.id):
            if other.arrival_position >= confirmed.arrival_position or other.is_pending:
                continue
            is_duplicate = (other.request.target, other.request.body) == content
            if is_duplicate and tenant_of(other.account) == tenant:
                self.drop(other)

    def _drop_undone_check_removals(self, confirmed: Entry) -> None:
        """Drop the tenant's earlier removals of the checks that an entry has registered again."""
        tenant = tenant_of(confirmed.account)
        for check_id, _ in checks_of(confirmed):
            for other in self._about("check", check_id):
                is_earlier = other.arrival_position < confirmed.arrival_position
                if other.is_removal and is_earlier and tenant_of(other.account) == tenant:
                    self.drop(other)

    def _about(self, kind: Kind, subject: str) -> list[Entry]:
        return list(self._by_subject.get((kind, subject), {}).values())

    def awaits_subject_of(self, entry: Entry) -> bool:
        """Return True if the subject of an entry has a pending registration."""
        return any(
            other.is_pending and not other.is_removal for other in self._about(entry.kind, entry.id)
        )

    def drop(self, entry: Entry) -> None:
        """Remove an entry, unless it has already been replaced or dropped."""
        if self._entries.get(entry.key) is entry:
            self.set_pending(entry, is_pending=False)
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
        """Record the agent's namespace, and forget the requests that belong to a previous one.

        Repeating those requests would register their services in the new namespace.
        """
        if self._namespace not in (None, namespace):
            for entry in list(self._entries.values()):
                if self._belongs_to_old_namespace(entry):
                    self.drop(entry)

        if self._namespace != namespace:
            self._is_saved = False
        self._namespace = namespace

    def _belongs_to_old_namespace(self, entry: Entry) -> bool:
        if entry.kind == "logout":
            return False  # A logout names a token, and no service.
        was_confirmed = entry.confirmation_position > 0
        is_from_earlier_process = entry.arrival_position < self._load_position
        return was_confirmed or is_from_earlier_process

    def use_session(self, session: str) -> bool:
        """Record the id of the agent's session with the registry. Return True if it is new."""
        if session == self._session:
            return False
        self._session = session
        self._is_saved = False
        return True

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
