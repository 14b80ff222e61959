"""Operations on the key-value store: keys, transactions and events.

The size limit of the key-value store is checked against the state that this node has applied.
In-flight writes can exceed the limit, but only by the amount that admission control allows.
"""

from bisect import bisect_right
from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import chain
from typing import Final, assert_never

from waypost._base.protocol.access.identities import ANY_NAMESPACE, Identity, key_patterns
from waypost._base.protocol.access.key_names import (
    full_key,
    quoted_key,
    short_key,
    validate_key_name,
)
from waypost._base.protocol.check_validation import (
    validate_check,
    validate_check_id,
    validate_node,
    validate_node_name,
)
from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.instance_address import refuse_mtls_key
from waypost._base.protocol.native.commands import (
    CheckKey,
    Command,
    DropKey,
    FireEvent,
    OnCheck,
    OnNode,
    OnService,
    Operation,
    PutKey,
    ReadKey,
    Transact,
)
from waypost._base.protocol.native.key_list import LockHolder
from waypost._base.protocol.native.keys import validate_value
from waypost._base.protocol.versioned import require_version
from waypost._base.protocol.versions import V4
from waypost._server.catalog.access.permissions import denied_read, may
from waypost._server.catalog.tables.keys import PAIR_BYTES, Pair
from waypost._server.catalog.tables.ownership import KEY, LOCK_SESSION
from waypost._server.catalog.transactions import Transacted, decode_transacted, is_read, rehearse
from waypost._server.features.keys.feeds import KeyFeeds
from waypost._server.registry.auth.needs import READ_KEYS
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    Principal,
    effective_identity,
    require,
    visible_identities,
)
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.views.filtered_catalog import readable_chunks
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively, pause
from waypost._server.tenants import describe, fair_room, tenant_of
from waypost.errors import Invalid, Rejected, WaypostError
from waypost.model import Revision, validate_instance
from waypost.model._limits import (
    EVENT_TEXT_CHARS_MAX,
    KEY_BYTES_MAX,
    OPERATIONS_MAX,
    PAYLOAD_BYTES_MAX,
    TREE_KEYS_MAX,
)

# The maximum number of commands in one write of a large deletion. This many keys of the maximum
# size fit in a log entry.
_DROPS_MAX: Final = 128


class Full(Rejected):
    """The key-value store has reached its size limit."""


class KeyOperations:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node
        self.feeds = KeyFeeds(registry.node)

    # Keys

    def note_read(self, key: str) -> None:
        """Add an access log entry for a read of ``key`` by the current principal.

        A key outside the grants gets none, because its refusal is logged.
        """
        principal = PRINCIPAL.get()
        if may(effective_identity(principal), ReadKey(key)):
            self._note(principal, "read-key", key)

    def note_prefix_read(self, prefix: str) -> None:
        """Add an access log entry for a read of the keys under a prefix.

        The read is logged as denied if the grants cover no such key, although it returns no error.
        """
        principal = PRINCIPAL.get()
        if _may_read_some(effective_identity(principal), prefix):
            self._note(principal, "read-key", prefix)
        else:
            self._note(principal, "denied", f"read the keys under {quoted_key(prefix)}")

    def admit_read(self, key: str, *, is_prefix: bool) -> None:
        """Authorize and log a native client's read or watch.

        The grants must cover a whole prefix. Otherwise, a hidden key would pass for a missing one.
        """
        self._require_native_keys()
        principal = PRINCIPAL.get()
        require_read(principal, ReadKey(key, is_prefix))
        self._note(principal, "read-key", key)

    async def admit_listing(self, prefix: str) -> None:
        """Log a native client's listing, and catch up with the writes that it may know of."""
        await self._node.barrier()
        self._require_native_keys()
        self.note_prefix_read(prefix)

    def admit_writes(self, commands: Sequence[PutKey | DropKey]) -> dict[int, WaypostError]:
        """Check a native client's unrelated writes, and return the refusals by position."""
        self._require_native_keys()
        errors = dict[int, WaypostError]()
        total_growth = 0
        for position, command in enumerate(commands):
            try:
                validate_key_name(command.key)
                require(command)
                if isinstance(command, PutKey):
                    validate_value(command.value)
                    if (growth := self._growth_of(command)) > 0:
                        self._require_room(total_growth + growth)
                        total_growth += growth
            except WaypostError as error:
                errors[position] = error
        return errors

    def _require_native_keys(self) -> None:
        """Raise ``Rejected`` while a client could fail over to a node without native keys."""
        version = self._node.catalog.version
        if version < V4:
            require_version(DropKey("", is_value_only=True), version)

    def _note(self, principal: Principal | None, what: str, about: str) -> None:
        trail = self._node.audit_trail
        if principal is not None and trail is not None:
            trail.saw(principal.identity.name, what, principal.protocol, principal.address, about)

    async def namespaces(self, start: str = "") -> AsyncIterator[str]:
        """Yield the namespaces with a key that the principal may read, in key order.

        Those whose keys all precede the full key ``start`` may be left out.
        """
        namespaces: Iterable[str] = self._node.catalog.keys.namespaces(start)
        principal = PRINCIPAL.get()
        if principal is None or not principal.is_limited or principal.identity.grants.admin:
            async for namespace in cooperatively(namespaces):
                yield namespace
            return

        # This avoids the principal's view, which would count the keys as being in use.
        identity = principal.identity
        patterns = identity.grants.keys + identity.grants.keys_read
        if not any(pattern.startswith(ANY_NAMESPACE) for pattern in patterns):
            namespaces = [identity.grants.namespace] if patterns else []

        async for namespace in cooperatively(namespaces):
            if any(readable_chunks(self._node.catalog.keys, identity, full_key("", namespace))):
                yield namespace

    def holder_of(self, pair: Pair) -> LockHolder | None:
        """Describe who has locked a readable key, if the principal may see that identity."""
        catalog = self._node.catalog
        lock_session = catalog.lock_sessions.find(pair.holder)
        if lock_session is None:
            return None
        identity = catalog.owners.owner_of((LOCK_SESSION, lock_session.id))
        if not visible_identities(self._node).shows(identity):
            return None
        return LockHolder(lock_session.name, identity, lock_session.node)

    async def put(self, command: PutKey) -> tuple[Revision, bool]:
        """Set a key. Return the revision and whether the command's conditions were met."""
        self._admit_put(command)
        return await self._write_one(command)

    async def drop(self, command: DropKey) -> tuple[Revision, bool]:
        """Delete a key or prefix. Return the revision and whether the conditions were met.

        A prefix with more than ``TREE_KEYS_MAX`` keys is deleted by several writes, in key order.
        """
        _validate_key(command.key, may_be_empty=command.is_prefix)
        if command.is_prefix:
            require(command)
            chunks = self._node.catalog.keys.chunks_under(command.key)
            pairs = list(chain.from_iterable(chunks))
            while len(pairs) > TREE_KEYS_MAX:
                drops, count = _first_drops(pairs)
                for outcome in (await self._registry.write(drops)).outcomes:
                    unwrap(outcome)
                del pairs[:count]
                await pause()
        return await self._write_one(command)

    async def transact(self, operations: list[Operation]) -> tuple[Revision, Transacted]:
        """Run the operations atomically. Read-only transactions are served from local state."""
        self._validate_transaction(operations)
        for operation in operations:
            if isinstance(operation, ReadKey):
                self.note_read(operation.key)

        puts = [operation for operation in operations if isinstance(operation, PutKey)]
        for put in puts:
            self._admit_put(put)

        if all(is_read(operation) for operation in operations):
            return self._node.catalog.revision, rehearse(self._node.catalog, operations)

        self._require_room(sum(map(self._growth_of, puts)))
        done = await self._registry.write([Transact(operations)])
        (outcome,) = done.outcomes
        if isinstance(outcome, bytes):
            return done.revision, decode_transacted(outcome)
        unwrap(outcome)
        raise AssertionError("a transaction must return an encoded result or a rejection")

    def _validate_transaction(self, operations: list[Operation]) -> None:
        """Raise an error if a transaction is invalid, is not permitted or covers too many keys."""
        _validate_operations(operations)
        require(Transact(operations))

        covered = 0
        for operation in operations:
            if isinstance(operation, ReadKey | DropKey) and operation.is_prefix:
                covered += sum(map(len, self._node.catalog.keys.chunks_under(operation.key)))
            if covered > TREE_KEYS_MAX:
                raise Invalid(
                    f"The get-tree and delete-tree operations cover more than {TREE_KEYS_MAX} "
                    "keys. Use /v1/kv with ?recurse for large prefixes.",
                    field="operations",
                )

    # Events

    async def fire(self, event: FireEvent) -> Revision:
        if len(event.payload) > PAYLOAD_BYTES_MAX:
            raise Invalid(
                f"The payload has {len(event.payload)} bytes, but the limit is "
                f"{PAYLOAD_BYTES_MAX}. Send a reference to the data instead.",
                field="payload",
            )

        for name in ("name", "node", "service", "tag"):
            text = short_key(event.name) if name == "name" else getattr(event, name)
            if len(text) > EVENT_TEXT_CHARS_MAX:
                raise Invalid(
                    f"The event's {name} must not exceed {EVENT_TEXT_CHARS_MAX} characters.",
                    field=name,
                )

        done = await self._registry.write([event])
        unwrap(done.outcomes[0])
        return done.revision

    # Helpers

    async def _write_one(self, command: PutKey | DropKey) -> tuple[Revision, bool]:
        """Write a command. Its outcome is 1 if its conditions were met."""
        done = await self._registry.write([command])
        return done.revision, unwrap(done.outcomes[0]) == 1

    def _admit_put(self, command: PutKey) -> None:
        """Check a write's size and permission, and charge a new lock to the principal."""
        _validate_key(command.key)
        validate_value(command.value)

        # Check write access first, because ``Full`` can reveal the size of the key's value.
        require(command)
        self._require_room(self._growth_of(command))

        principal = PRINCIPAL.get()
        if command.acquire and principal is not None and principal.usage is not None:
            pair = self._node.catalog.keys.find(command.key)
            if pair is None or not pair.holder:  # The key is not locked yet.
                principal.usage.take_lock(len(command.key.encode()) + PAIR_BYTES)

    def _growth_of(self, put: PutKey) -> int:
        """Return the bytes that a write adds to the store, which may be negative."""
        before = self._node.catalog.keys.find(put.key)
        if before is None:
            return len(put.key.encode()) + len(put.value) + PAIR_BYTES
        return len(put.value) - len(before.value)

    def _require_room(self, growth: int) -> None:
        """Raise ``Full`` if more bytes would exceed the store's limit or a tenant's share of it."""
        limit = self._node.settings.keys_bytes_max
        size = self._node.catalog.keys.size
        if growth > 0 and size + growth > limit:
            raise Full(
                f"The key-value store is full ({size >> 10} of {limit >> 10} KiB used). Delete "
                "some keys, or restart every node with a larger --keys-max."
            )

        principal = PRINCIPAL.get()
        if growth > 0 and principal is not None and principal.usage is not None:
            tenant = tenant_of(principal.identity.name)
            tenant_size = self._node.catalog.owners.held_by_tenant(tenant, KEY)
            if growth > fair_room(limit - size, tenant_size):
                raise Full(
                    f"{describe(tenant, 'The')} has {tenant_size >> 10} KiB of keys, which is its "
                    f"share of the {limit >> 10} KiB of the key-value store. Delete some keys, or "
                    "restart every node with a larger --keys-max."
                )


def require_read(principal: Principal | None, read: ReadKey) -> None:
    """Raise ``Denied`` unless a principal may read a key, or every key under a prefix."""
    if principal is not None and principal.is_limited:
        if not may(principal.identity, read):
            raise denied_read(principal.identity, read, principal.source)
        if read.is_prefix:
            principal.needs.add(READ_KEYS, read.key)


def _may_read_some(identity: Identity, prefix: str) -> bool:
    """Return True if an identity may read any of the keys that could have a prefix."""
    grants = identity.grants
    patterns = grants.keys + grants.keys_read
    if "/" not in prefix:  # The prefix can span several namespaces.
        return grants.admin or bool(patterns)

    full_patterns = key_patterns(patterns, grants.namespace, prefix)
    covers_a_part = any(pattern.startswith(prefix) for pattern in full_patterns)
    return covers_a_part or may(identity, ReadKey(prefix, is_prefix=True))


def _first_drops(pairs: list[Pair]) -> tuple[list[Command], int]:
    """Return one write that deletes the first of the sorted pairs, and how many it deletes.

    The write deletes at most ``TREE_KEYS_MAX`` pairs, so the key after those must remain. To need
    few commands, each one deletes the shortest prefix of a key that spares the remaining key.

    For example, if "a/cat" must remain, "a/bee" and "a/bird" are deleted with the prefix "a/b". The
    key "a/c" is deleted by itself, because all of its prefixes match "a/cat" as well.
    """
    remaining = pairs[TREE_KEYS_MAX].key
    drops = list[Command]()
    position = 0

    while position < TREE_KEYS_MAX and len(drops) < _DROPS_MAX:
        key = pairs[position].key
        if remaining.startswith(key):
            drops.append(DropKey(key))
            position += 1
        else:
            # The key sorts first and is not a prefix of the other, so some character differs.
            shared = next(n for n, character in enumerate(key) if character != remaining[n])
            prefix = key[: shared + 1]
            drops.append(DropKey(prefix, is_prefix=True))
            # Skip all pairs that start with the prefix.
            position = bisect_right(
                pairs, prefix, position, key=lambda pair: pair.key[: len(prefix)]
            )
    return drops, position


def _validate_operations(operations: list[Operation]) -> None:
    if len(operations) > OPERATIONS_MAX:
        raise Invalid(
            f"The transaction has {len(operations)} operations, but the limit is "
            f"{OPERATIONS_MAX}. Split it into several transactions.",
            field="operations",
        )

    for operation in operations:
        _validate_operation(operation)
        validate_fields(operation)


def _validate_operation(operation: Operation) -> None:
    match operation:
        case PutKey() | CheckKey():
            _validate_key(operation.key)
        case DropKey() | ReadKey():
            _validate_key(operation.key, may_be_empty=operation.is_prefix)
        case OnNode():
            validate_node(operation.entry)
        case OnService():
            validate_node_name(operation.node)
            if operation.instance is not None:
                refuse_mtls_key(validate_instance(operation.instance).meta)
        case OnCheck():
            validate_node_name(operation.node)
            validate_check_id(operation.check.id)
            if operation.verb == "set":
                validate_check(operation.check)
        case _:
            assert_never(operation)


def _validate_key(full: str, *, may_be_empty: bool = False) -> None:
    key = short_key(full)
    if not key and not may_be_empty:
        raise Invalid("The key must not be empty.", field="key")
    if len(key.encode()) > KEY_BYTES_MAX:
        raise Invalid(
            f"The key has {len(key.encode())} bytes, but the limit is {KEY_BYTES_MAX}. Use a "
            "shorter key.",
            field="key",
        )
