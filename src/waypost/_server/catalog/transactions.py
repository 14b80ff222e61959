"""Apply atomic transactions on keys, nodes, services and checks.

Key operations are staged in a ``Draft``. The other operations first run as a dry run on an overlay
of the catalog, so each operation sees the effects of the previous ones and no rollback is needed.
If all operations succeed, the draft is committed and the other operations run again on the real
catalog, with the same results. An operation that fails returns a ``Miss`` with the reason.

As a consequence, a lock session that depends on a check or node in the transaction ends only after
the last operation. Instances are looked up by node, so transactions cannot address an instance that
has no node.
"""

from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.health_checks import CheckState, NodeEntry, NodeName
from waypost._base.protocol.native.commands import (
    CheckKey,
    Deregister,
    DropCheck,
    DropNode,
    OnCheck,
    OnNode,
    OnService,
    Operation,
    Outcome,
    PutCheck,
    PutNode,
    ReadKey,
    Refused,
    Register,
    Transact,
)
from waypost._base.protocol.versioned import encode_as_of
from waypost._server.catalog.instances.checks import drop_check, put_check
from waypost._server.catalog.instances.nodes import drop_node, put_node
from waypost._server.catalog.instances.registrations import deregister, register
from waypost._server.catalog.keys.pairs import Draft, Miss
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.keys import Pair
from waypost.model import InstanceId, InstanceKey, Record, ServiceName
from waypost.model._limits import OPERATIONS_MAX

# The revision to report for a node that is in use but was never registered explicitly.
IMPLIED_REVISION: Final = 1

CatalogOperation = OnNode | OnService | OnCheck


class TransactionEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a node, service or check operation in a transaction."""

    # The number of key-value results that precede this result. The two kinds of results are stored
    # in separate lists, and this count merges them in operation order.
    pairs_before: int

    entry: NodeEntry | None = None
    record: Record | None = None
    check: CheckState | None = None


class Transacted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a transaction.

    If ``missed`` is not empty, the transaction failed and changed nothing.
    """

    pairs: list[Pair]  # The results of the key-value operations, in order. Only reads have values.
    missed: list[tuple[int, Miss]]  # The position of each operation that failed, and the reason.
    found: list[TransactionEntry] = []  # The node, service and check results in operation order.


class _CheckTarget(NamedTuple):
    """What a check belongs to: either ``service`` and ``instance_id`` are set, or ``node`` is."""

    service: ServiceName = ""
    instance_id: InstanceId = ""
    node: NodeName = ""


decode_transacted: Final = msgspec.msgpack.Decoder(Transacted).decode


def is_read(operation: Operation) -> bool:
    if isinstance(operation, CatalogOperation):
        return operation.verb == "get"
    return isinstance(operation, ReadKey | CheckKey)


def transact(catalog: Catalog, command: Transact) -> Outcome:
    """Apply all operations or none. The outcome is an encoded ``Transacted``."""
    operations = command.operations
    if len(operations) > OPERATIONS_MAX:
        too_large = Transacted(pairs=[], missed=[(OPERATIONS_MAX, Miss("too-large"))])
        return encode_as_of(too_large, catalog.version)

    draft, transacted = _attempt(catalog, operations)
    if not transacted.missed:
        # The dry run has succeeded and has produced the results. Now change the real catalog.
        draft.commit()
        for operation in operations:
            if isinstance(operation, CatalogOperation):
                result = _operate(catalog, operation, pairs_before=0)
                assert not isinstance(result, Miss), (operation, result)
    return encode_as_of(transacted, catalog.version)


def rehearse(catalog: Catalog, operations: list[Operation]) -> Transacted:
    """Return the result that a transaction would have, without modifying the catalog."""
    _, transacted = _attempt(catalog, operations)
    return transacted


def _attempt(catalog: Catalog, operations: list[Operation]) -> tuple[Draft, Transacted]:
    """Run a transaction's operations, and return the uncommitted key changes and the result.

    Node, service and check operations run on a copy-on-write view, so the catalog is not modified.
    """
    draft = Draft(catalog)
    catalog_operations = [
        operation for operation in operations if isinstance(operation, CatalogOperation)
    ]
    target = catalog if all(map(is_read, catalog_operations)) else catalog.overlaid()

    pairs: list[Pair] = []
    entries: list[TransactionEntry] = []
    missed: list[tuple[int, Miss]] = []
    for number, operation in enumerate(operations):
        result: list[Pair] | TransactionEntry | Miss | None
        if isinstance(operation, CatalogOperation):
            result = _operate(target, operation, len(pairs))
        else:
            result = draft.operate(operation)

        if isinstance(result, Miss):
            missed.append((number, result))
        elif isinstance(result, TransactionEntry):
            entries.append(result)
        elif result is not None:
            pairs += result

    if missed:
        return draft, Transacted([], missed)
    return draft, Transacted(pairs, missed, entries)


def _operate(
    catalog: Catalog, operation: CatalogOperation, pairs_before: int
) -> TransactionEntry | Miss | None:
    """Run a node, service or check operation. A deletion that succeeds returns None."""
    match operation:
        case OnNode():
            entry = _on_node(catalog, operation)
            if isinstance(entry, NodeEntry):
                return TransactionEntry(pairs_before, entry)
            return entry
        case OnService():
            record = _on_service(catalog, operation)
            if isinstance(record, Record):
                return TransactionEntry(pairs_before, record=record)
            return record
        case OnCheck():
            state = _on_check(catalog, operation)
            if not isinstance(state, CheckState):
                return state
            record = catalog.services.record((state.service, state.id)) if state.id else None
            return TransactionEntry(pairs_before, record=record, check=state)


def _on_node(catalog: Catalog, operation: OnNode) -> NodeEntry | Miss | None:
    """Get, set or delete a node. Deleting it also deregisters its instances."""
    entry = operation.entry
    name = entry.name
    before = catalog.nodes.entries.get(name)
    if before is None and _has_node(catalog, name, is_server=operation.is_server):
        before = NodeEntry(name, revision=IMPLIED_REVISION)

    if operation.verb == "get":
        return before or Miss("missing")
    if _is_stale(operation, before):
        return Miss("stale")

    if operation.verb == "set":
        return _as_miss(put_node(catalog, PutNode(entry))) or catalog.nodes.entries[name]

    for key in catalog.nodes.on(name):
        deregister(catalog, Deregister(*key))
    # Ignore the result of drop_node. It fails only if the node has no entry and no checks, in which
    # case nothing is left to remove.
    drop_node(catalog, DropNode(name))
    return None


def _on_service(catalog: Catalog, operation: OnService) -> Record | Miss | None:
    """Get, set or delete an instance on a node."""
    instance = operation.instance
    before = _find_instance(catalog, operation.node, operation.ids)

    if operation.verb == "get":
        return before or Miss("missing")
    if _is_stale(operation, before):
        return Miss("stale")

    if operation.verb == "delete":
        if before is not None:
            deregister(catalog, Deregister(before.instance.service, before.instance.id))
        return None

    if instance is None or not _has_node(catalog, operation.node, is_server=operation.is_server):
        return Miss("no-node")

    # An existing instance of the same service keeps its id. One of another service is removed.
    if before is not None and before.instance.service == instance.service:
        instance = msgspec.structs.replace(instance, id=before.instance.id)
    elif before is not None:
        deregister(catalog, Deregister(before.instance.service, before.instance.id))

    miss = _as_miss(register(catalog, Register(instance)))
    return miss or catalog.services.record((instance.service, instance.id))


def _on_check(catalog: Catalog, operation: OnCheck) -> CheckState | Miss | None:
    """Get, set or delete a check of a node or of one of its instances."""
    check = operation.check
    node = operation.node
    before = catalog.check_on(node, check.id)

    if operation.verb == "get":
        return before or Miss("missing")
    if _is_stale(operation, before):
        return Miss("stale")

    if operation.verb == "delete":
        if before is not None:
            _drop_check(catalog, before)
        return None

    if not _has_node(catalog, node, is_server=operation.is_server):
        return Miss("no-node")

    target = _CheckTarget(node=node)
    if operation.ids:
        record = _find_instance(catalog, node, operation.ids)
        if record is None:
            return Miss("no-service")
        target = _CheckTarget(record.instance.service, record.instance.id)

    if before is not None and _CheckTarget(before.service, before.id, before.node) != target:
        _drop_check(catalog, before)  # The check moves to another target.

    # If the registry runs the existing check itself, keep the check's probe settings and update
    # only its name and notes.
    if before is not None and before.check.kind != "manual":
        check = msgspec.structs.replace(before.check, name=check.name, notes=check.notes)

    put = PutCheck(
        target.service, target.instance_id, target.node, check, operation.status, operation.output
    )
    return _as_miss(put_check(catalog, put)) or catalog.check_on(node, check.id)


def _drop_check(catalog: Catalog, state: CheckState) -> None:
    drop_check(catalog, DropCheck(state.service, state.id, state.node, check_id=state.check.id))


def _has_node(catalog: Catalog, name: NodeName, *, is_server: bool) -> bool:
    """Return True if a node is a registry server, or has an entry, an instance or a check."""
    nodes = catalog.nodes
    return is_server or name in nodes.entries or nodes.has_any(name) or name in catalog.checks.nodes


def _find_instance(catalog: Catalog, node: NodeName, ids: tuple[InstanceId, ...]) -> Record | None:
    """Find the instance on a node that has one of the given ids.

    If there are several, the one whose service registered on the node first is chosen.
    """
    candidates = list[tuple[int, InstanceKey]]()
    for instance_id in ids:
        for key in catalog.nodes.with_id(node, instance_id):
            service, _ = key
            candidates.append((catalog.nodes.rank(node, service), key))
    if not candidates:
        return None

    _, first = min(candidates)
    return catalog.services.record(first)


def _is_stale(operation: CatalogOperation, before: NodeEntry | Record | CheckState | None) -> bool:
    """Return True if the operation's compare-and-set condition fails.

    A revision of 0 means that the object does not exist, in which case a conditional delete fails.
    """
    if operation.cas < 0:  # The operation has no condition.
        return False
    revision = 0 if before is None else before.revision
    deletes_nothing = operation.verb == "delete" and not revision
    return operation.cas != revision or deletes_nothing


def _as_miss(outcome: Outcome) -> Miss | None:
    """Convert a refusal to a ``Miss``. Return None if the command has succeeded."""
    return Miss("full", outcome.message) if isinstance(outcome, Refused) else None
