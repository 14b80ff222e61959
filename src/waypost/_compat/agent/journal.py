"""Remember the registrations that were made through an agent, so that they can be sent again.

The journal holds the latest request about each service, check and maintenance flag of this machine
(the request's *subject*). A request is *pending* while the registry may lack it, either because it
arrived during an outage or because the registry has since lost the agent's session. Once the
registry has applied it, it is *confirmed*.

The agent regularly compares the journal with a *listing* of what the catalog has on this machine:

- A confirmed registration that is no longer listed is forgotten, so that the agent does not undo
  a removal by an operator or by a failing check.
- The latest removals are kept, because restoring a backup brings back what they removed.

A listing is already slightly old when it arrives. The journal therefore numbers its events: each
arrival and each confirmation gets the next *position*. The agent takes a position, the *mark*,
before it requests a listing. A request that was confirmed after the mark may be missing from it.

Each request is repeated with the *token* that it arrived with, or with the agent's *default token*
if it had none. An *account* is the identity behind a token, and a *tenant* is a group of accounts
(see ``tenants``). Each tenant and account may fill only a share of the journal.
"""

import asyncio
import itertools
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Final

import msgspec

from waypost._compat.agent.journal_entries import KIND_ORDER, Entry, Kind, ListedSubjects, checks_of
from waypost._compat.agent.tunnels import Request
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


class _Saved(msgspec.Struct):
    session: str
    entries: list[Entry]
    namespace: str | None = None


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
        self._load_mark = 0
        """The position at which loading ended. Entries before it are from an earlier process."""
        self._entries: dict[tuple[Kind, str, str], Entry] = {}
        self._by_subject: dict[tuple[Kind, str], dict[str, Entry]] = {}
        """The entries about each subject by token, in order of arrival."""
        self._pending: dict[str, dict[tuple[Kind, str, str], Entry]] = {}
        """The pending entries of each token."""
        self._sizes = SharedLimit(BYTES_MAX)
        self._events = itertools.count(1)
        self._last_confirmed_by_tenant: dict[str, int] = {}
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
        self._load_mark = self.mark()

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
        return self._last_confirmed_by_tenant.get(tenant_of(account), 0) > mark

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
        """Add a pending entry, and drop the previous entry with the same subject and token.

        Callers normally call ``require_room`` first, but the account's share can still be full: a
        removal that can be sent at once skips that call, and concurrent requests can all pass it.
        The registry has usually applied such a request already, so the entry is just not stored.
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

    def confirm(self, entry: Entry, *, has_effect: bool = True) -> None:
        """Record that the registry has applied an entry, and update the related entries.

        ``has_effect`` is false for a removal whose subject was already gone.
        """
        self._set_pending(entry, False)
        if entry.kind == "logout":
            self.drop(entry)
            return

        entry.confirmed = self.mark()
        if entry.kind != "status":
            self._last_confirmed_by_tenant[tenant_of(entry.account)] = entry.confirmed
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
            if other.position > confirmed.position:
                self._set_pending(other, True)

    def _drop_earlier_duplicates(self, confirmed: Entry) -> None:
        """Drop the tenant's earlier confirmed copies of a request.

        A client whose token is rotated sends the same request with each token, and each token would
        otherwise leave an entry behind.
        """
        tenant = tenant_of(confirmed.account)
        content = confirmed.request.target, confirmed.request.body
        for other in self._about(confirmed.kind, confirmed.id):
            if other.position >= confirmed.position or other.is_pending:
                continue
            is_duplicate = (other.request.target, other.request.body) == content
            if is_duplicate and tenant_of(other.account) == tenant:
                self.drop(other)

    def _drop_undone_check_removals(self, confirmed: Entry) -> None:
        """Drop the tenant's earlier removals of the checks that an entry has registered again."""
        tenant = tenant_of(confirmed.account)
        for check_id, _ in checks_of(confirmed):
            for other in self._about("check", check_id):
                is_undone = other.is_removal and other.position < confirmed.position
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
        was_confirmed = entry.confirmed > 0
        is_from_earlier_process = entry.position < self._load_mark
        return was_confirmed or is_from_earlier_process

    # Choosing the requests to send. ``default_hash`` is the hash of the current default token, and
    # ``held`` has the tokens whose requests must wait before their next attempt.

    def has_pending(self, default_hash: bytes, token: str | None = None) -> bool:
        """Return True if there is a request to send with this token (None: with any token)."""
        tokens = self._pending if token is None else (token,)
        for pending_token in tokens:
            for entry in self._pending.get(pending_token, {}).values():
                if not entry.waits_for_new_token(default_hash):
                    return True
        return False

    def pending(
        self, default_hash: bytes, account_of: Callable[[Request], str], held: Container[str]
    ) -> list[Entry]:
        """Return the requests to send, ordered by kind and arrival. The accounts take turns."""
        entries = list[Entry]()
        accounts_by_token = dict[str, str]()
        for token, sendable in self._sendable_by_token(default_hash, held):
            entries += sendable
            first = sendable[0]
            account = account_of(first.request)
            is_identity_known = not is_address(account)
            accounts_by_token[token] = account if is_identity_known else first.account

        entries.sort(key=lambda entry: (KIND_ORDER[entry.kind], entry.position))
        return in_turns(entries, lambda entry: accounts_by_token[entry.request.token])

    def update_accounts(
        self, default_hash: bytes, account_of: Callable[[Request], str], held: Container[str]
    ) -> None:
        """Count the requests to send toward the identities of their tokens, where these are known.

        A request that arrives with a new token during an outage first counts toward its client's
        address, because only a node can name the token's identity.
        """
        for _, sendable in self._sendable_by_token(default_hash, held):
            account = account_of(sendable[0].request)
            if is_address(account):
                continue  # The identity is still unknown.
            for entry in sendable:
                if entry.account != account:
                    self._move_if_room(entry, account)

    def _sendable_by_token(
        self, default_hash: bytes, held: Container[str]
    ) -> Iterator[tuple[str, list[Entry]]]:
        """Yield each token that has requests to send now, with those requests."""
        for token, pending in self._pending.items():
            if token in held:
                continue
            entries = pending.values()
            sendable = [entry for entry in entries if not entry.waits_for_new_token(default_hash)]
            if sendable:
                yield token, sendable

    def _move_if_room(self, entry: Entry, account: str) -> None:
        self._sizes.add(entry.account, -entry.size)
        if entry.size <= self._sizes.room(account):
            entry.account = account
        self._sizes.add(entry.account, entry.size)

    # Comparing the journal with a listing

    def reconcile(self, session: str, listing: AgentEntries, mark: int) -> bool:
        """Compare the journal with a listing that was requested after position ``mark``.

        Return True if the session is new, which means that the registry may have lost requests.
        """
        # The listing includes the confirmations up to ``mark``, so keep only the later ones.
        self._last_confirmed_by_tenant = {
            tenant: position
            for tenant, position in self._last_confirmed_by_tenant.items()
            if position > mark
        }

        if session != self._session:
            self._session = session
            self._is_saved = False
            self._repeat_all(listing)
            return True

        self._drop_obsolete(listing, mark)
        return False

    def _repeat_all(self, listing: AgentEntries) -> None:
        """Make all entries pending, except for the removals that have nothing left to remove."""
        listed = ListedSubjects(listing, self._name)
        registered = {(entry.kind, entry.id) for entry in self if not entry.is_removal}
        for entry in self:
            # Repeating a registration brings back its subject, and a service's inline checks.
            may_return = entry.is_inline or (entry.kind, entry.id) in registered
            is_gone_for_good = (
                entry.is_removal and not may_return and not listed.has_subject_of(entry)
            )
            if not is_gone_for_good:
                self._set_pending(entry, True)

    def _drop_obsolete(self, listing: AgentEntries, mark: int) -> None:
        """Drop the confirmed entries that the listing contradicts, and the oldest removals."""
        listed = ListedSubjects(listing, self._name)
        tokens_with_services = {
            entry.request.token
            for entry in self
            if entry.kind == "service" and not entry.is_removal
        }

        droppable_removals: list[Entry] = []
        newest_first = list(reversed(self._entries.values()))
        for entry in newest_first:
            if entry.is_pending or entry.confirmed > mark:
                continue  # The listing may not show this entry's effect yet.

            if _is_obsolete(entry, listing, listed):
                self.drop(entry)
            elif entry.is_removal:
                # Repeating a service's registration would bring back its inline checks, so the
                # removal of such a check must stay for as long as its token has a service.
                must_stay = entry.is_inline and entry.request.token in tokens_with_services
                if not must_stay:
                    droppable_removals.append(entry)

        self._limit_removals(droppable_removals)

    def _limit_removals(self, removals: list[Entry]) -> None:
        """Drop the removals beyond ``REMOVALS_BYTES_MAX``. The list has the newest first."""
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


def _is_obsolete(entry: Entry, listing: AgentEntries, listed: ListedSubjects) -> bool:
    """Return True if a confirmed entry no longer describes the state of the catalog."""
    if entry.kind == "status":
        return entry.has_expired(listing)
    if entry.is_removal:
        return listed.has_subject_of(entry)  # The subject has been registered again.
    return not listed.has_subject_of(entry)  # The subject has been removed.
