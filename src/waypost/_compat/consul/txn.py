"""The handler for ``/v1/txn``, which atomically operates on keys, nodes, services and checks.

A read-only transaction is served by this node with the requested consistency. Any other transaction
is committed to the log as a single command, and the catalog decides whether each operation
succeeds. The only lookup done here is for a service without an address. It inherits its node's
address, taken from an earlier operation in the transaction or from the catalog.

Each step of the request, as the client sent it, is converted to one of the registry's operations.
For each that fails, the catalog gives the reason in a ``Miss``. The entry point is ``transact``.

The lowercase error messages are Consul's own and must not be reworded.

Source: Consul's documentation of transactions, and ``agent/consul/state/txn`` in Consul 1.16.
"""

import base64
import binascii
from typing import Any, Final, Literal, assert_never

import msgspec

from waypost._base.protocol.access.key_names import full_key, short_key
from waypost._base.protocol.check_validation import (
    validate_check,
    validate_check_id,
    validate_node,
    validate_node_name,
)
from waypost._base.protocol.health_checks import NodeEntry
from waypost._base.protocol.native.commands import (
    CheckKey,
    DropKey,
    KeyOperation,
    OnCheck,
    OnNode,
    OnService,
    Operation,
    PutKey,
    ReadKey,
)
from waypost._compat.consul.blocking_queries import CONSTANT
from waypost._compat.consul.bodies import UINT64_MAX, decode
from waypost._compat.consul.call import Call
from waypost._compat.consul.catalog import require_node, validate_node_id
from waypost._compat.consul.catalog_view import CatalogView
from waypost._compat.consul.check_forms import CheckForm, read_status, reported_check
from waypost._compat.consul.check_view import render_check
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.kv import pair_view
from waypost._compat.consul.names import node_of, qualified_id
from waypost._compat.consul.node_view import NodesView
from waypost._compat.consul.service_forms import ServiceForm, wanted_in_catalog
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.keys.pairs import Miss
from waypost._server.catalog.transactions import Transacted, TransactionEntry, is_read
from waypost.errors import Invalid
from waypost.model._limits import OPERATIONS_MAX, VALUE_BYTES_MAX

_Verb = Literal["get", "set", "delete"]
_VERBS: Final[dict[str, _Verb]] = {
    "get": "get",
    "set": "set",
    "cas": "set",
    "delete": "delete",
    "delete-cas": "delete",
}


# Operations on nodes, services and checks


class _NodeForm(msgspec.Struct):
    id: str = ""
    node: str = ""
    address: str = ""
    taggedaddresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    modifyindex: int = 0


class _ServiceForm(ServiceForm):
    modifyindex: int = 0


class _CheckForm(CheckForm):
    node: str = ""
    modifyindex: int = 0


class NodeStep(msgspec.Struct):
    verb: str = ""
    node: _NodeForm = msgspec.field(default_factory=_NodeForm)


class ServiceStep(msgspec.Struct):
    verb: str = ""
    node: str = ""
    service: _ServiceForm = msgspec.field(default_factory=_ServiceForm)


class CheckStep(msgspec.Struct):
    verb: str = ""
    check: _CheckForm = msgspec.field(default_factory=_CheckForm)


class NodeAddresses:
    """Tracks node addresses while a transaction's operations are parsed in order."""

    def __init__(self, nodes: NodesView) -> None:
        self.servers = nodes.servers
        self._nodes = nodes
        self._set: dict[str, str] = {}

    def put(self, entry: NodeEntry) -> None:
        if entry.address:
            self._set[entry.name] = entry.address

    def address(self, node: str) -> str:
        """Return a node's address, preferring one set earlier in the transaction."""
        return self._set.get(node) or self._nodes.address(node, "127.0.0.1")


def _needs_address(step: Any) -> bool:
    if not isinstance(step, ServiceStep):
        return False
    return _VERBS.get(step.verb) == "set" and not step.service.address


def _catalog_operation(
    step: NodeStep | ServiceStep | CheckStep, addresses: NodeAddresses, namespace: str
) -> OnNode | OnService | OnCheck | str:
    """Convert one entry of the request to a registry operation.

    If the entry is invalid, return an error message instead.
    """
    try:
        match step:
            case NodeStep():
                return _on_node(step, addresses)
            case ServiceStep():
                return _on_service(step, addresses, namespace)
            case CheckStep():
                return _on_check(step, addresses)
    except (Invalid, ConsulError) as error:
        return error.message


def _on_node(step: NodeStep, addresses: NodeAddresses) -> OnNode:
    form = step.node
    verb, cas = _verb(step.verb, "Node", form.modifyindex)
    require_node(form.node)

    entry = NodeEntry(form.node)
    validate_node_name(form.node)
    if verb == "set":
        validate_node_id(form.id)
        entry = NodeEntry(
            name=form.node,
            address=form.address,
            id=form.id,
            tagged_addresses=form.taggedaddresses,
            meta=form.meta,
        )
        validate_node(entry)
        addresses.put(entry)

    return OnNode(verb, entry, cas, is_server=form.node in addresses.servers)


def _on_service(step: ServiceStep, addresses: NodeAddresses, namespace: str) -> OnService:
    form = step.service
    node = step.node
    verb, cas = _verb(step.verb, "Service", form.modifyindex)
    require_node(node)
    validate_node_name(node)

    service_id = form.service_id
    instance = None
    if verb == "set":
        want = wanted_in_catalog(form, namespace)
        instance = want.instance(
            qualified_id(want.service_id, node), node, form.address or addresses.address(node)
        )
    elif not service_id:
        raise Invalid("Must provide service ID (Service.ID)")

    is_server = node in addresses.servers
    return OnService(verb, node, _ids(service_id, node), instance, cas, is_server)


def _on_check(step: CheckStep, addresses: NodeAddresses) -> OnCheck:
    form = step.check
    verb, cas = _verb(step.verb, "Check", form.modifyindex)
    check_id = form.check_id
    node = form.node
    require_node(node)
    if not check_id:
        raise Invalid("The check needs a CheckID or a Name.")
    validate_node_name(node)
    validate_check_id(check_id)

    reported = reported_check(form, check_id)
    if verb == "set":
        validate_check(reported)

    instance_ids = _ids(form.serviceid, node) if form.serviceid else ()  # A node's check has none.
    status = read_status(form.status, "critical")
    is_server = node in addresses.servers
    return OnCheck(verb, node, reported, instance_ids, status, form.output, cas, is_server)


def _verb(given: str, of: str, index: int) -> tuple[_Verb, int]:
    """Parse a transaction verb and return it together with the expected revision.

    The expected revision is -1 unless the verb is a compare-and-swap.
    """
    verb = _VERBS.get(given)
    if verb is None:
        raise Invalid(f'unknown {of} verb "{given[:80]}"')
    if not 0 <= index <= UINT64_MAX:
        raise Invalid("ModifyIndex must be an unsigned 64-bit integer.")
    expected_revision = index if given in ("cas", "delete-cas") else -1
    return verb, expected_revision


def _ids(service_id: str, node: str) -> tuple[str, ...]:
    """Return the possible Waypost instance ids for a Consul service id on a node.

    The ``names`` module describes the mapping.
    """
    qualified = qualified_id(service_id, node)
    return (qualified,) if service_id.endswith(f"@{node}") else (qualified, service_id)


def _catalog_error(step: NodeStep | ServiceStep | CheckStep, miss: Miss) -> str:
    match miss.kind:
        case "no-node":
            return "Missing node registration"
        case "no-service":
            return "Missing service registration"
        case "missing":
            return f"{_named(step)} doesn't exist"
        case "stale":
            verb = "delete" if step.verb == "delete-cas" else "set"
            return f"failed to {verb} {_named(step)}, index is stale"
        case _:
            return miss.found


def _named(step: NodeStep | ServiceStep | CheckStep) -> str:
    match step:
        case NodeStep():
            return f'node "{step.node.node}"'
        case ServiceStep():
            return f'service "{step.service.service_id}" on node "{step.node}"'
        case CheckStep():
            return f'check "{step.check.check_id}" on node "{step.check.node}"'


def _shown(found: TransactionEntry, view: CatalogView) -> dict[str, Any]:
    """Render a node, service or check as an element of the transaction's ``Results``."""
    record = found.record
    if found.check is not None:
        node = found.check.node if record is None else node_of(record.instance)
        return {"Check": render_check(found.check, node, record, view.namespace)}
    if record is not None:
        return {"Service": view.services.render_for_catalog(record)}
    assert found.entry is not None, (
        "A transaction result must contain a check, a service or a node."
    )
    return {"Node": view.nodes.render_entry(found.entry)}


# Operations on keys, and the transaction as a whole


class _Kv(msgspec.Struct):
    verb: str = ""
    key: str = ""
    value: str = ""
    flags: int = 0
    index: int = 0
    session: str = ""


class _StepForm(msgspec.Struct):
    kv: _Kv | None = None
    node: NodeStep | None = None
    service: ServiceStep | None = None
    check: CheckStep | None = None


# One step of a transaction request, or None if the JSON object named no operation.
_Step = _Kv | NodeStep | ServiceStep | CheckStep | None


class _Error(msgspec.Struct, rename="pascal", frozen=True):
    op_index: int
    what: str


class _TxnResponse(msgspec.Struct, rename="pascal", frozen=True):
    results: list[dict[str, Any]] | None
    errors: list[_Error] | None


async def transact(call: Call) -> BufferedResponse:
    call.check_datacenter()
    forms = _decode_steps(await call.content())
    steps: list[_Step] = [form.kv or form.node or form.service or form.check for form in forms]
    if any(_needs_address(step) for step in steps):
        await call.catch_up_with_leader()

    addresses = NodeAddresses(call.view().nodes)
    operations: list[Operation] = []
    errors: list[_Error] = []
    for number, step in enumerate(steps):
        converted = _operation_or_error(step, addresses, call.namespace)
        if isinstance(converted, str):
            errors.append(_Error(number, converted))
        else:
            operations.append(converted)
    if errors:
        return _conflict(call, errors)

    is_reading = all(is_read(operation) for operation in operations)
    # ``call.read`` applies the request's consistency mode. ``CONSTANT`` stands for data that never
    # changes, because a transaction has no particular data to watch.
    index = await call.read(CONSTANT) if is_reading else 0
    revision, done = await call.features.keys.transact(operations)
    await call.wait_until_applied(revision)

    if done.missed:
        errors = [_Error(number, _error_of(steps[number], miss)) for number, miss in done.missed]
        return _conflict(call, errors)
    response = _TxnResponse(results=_results(call, done), errors=None)
    return call.reply(response, max(index, revision)) if is_reading else call.plain(response)


def _decode_steps(content: bytes) -> list[_StepForm]:
    forms = decode(content, list[_StepForm], "Failed to parse body")
    if len(forms) > OPERATIONS_MAX:
        raise ConsulError(
            413,
            f"Transaction contains too many operations ({len(forms)} > {OPERATIONS_MAX})",
        )
    return forms


def _operation_or_error(step: _Step, addresses: NodeAddresses, namespace: str) -> Operation | str:
    """Convert a step to an operation, or return an error message if the step is invalid."""
    if step is None:
        return "No operation was specified. Set one of KV, Node, Service or Check."
    if isinstance(step, _Kv):
        return _key_operation(step, namespace)
    return _catalog_operation(step, addresses, namespace)


def _results(call: Call, done: Transacted) -> list[dict[str, Any]]:
    view = call.view()
    results: list[dict[str, Any]] = [{"KV": pair_view(pair)} for pair in done.pairs]
    # Each other result knows how many key results precede it. Inserting the last one first keeps
    # those positions valid.
    for found in reversed(done.found):
        results.insert(found.pairs_before, _shown(found, view))
    return results


def _key_operation(step: _Kv, namespace: str) -> KeyOperation | str:
    """Convert one entry of the request to a registry operation.

    If the entry is invalid, return an error message instead.
    """
    key = full_key(step.key, namespace)
    index = step.index
    session = full_key(step.session, namespace) if step.session else ""

    if not step.key and step.verb not in ("delete-tree", "get-tree"):
        return "Must provide key"
    if not (0 <= index <= UINT64_MAX and 0 <= step.flags <= UINT64_MAX):
        return "Index and Flags must be unsigned 64-bit integers."

    match step.verb:
        case "set":
            return PutKey(key, _value(step), step.flags)
        case "cas":
            return PutKey(key, _value(step), step.flags, cas=index)
        case "lock" | "unlock" if not session:
            return "missing session"
        case "lock":
            return PutKey(key, _value(step), step.flags, acquire=session)
        case "unlock":
            return PutKey(key, _value(step), step.flags, release=session)
        case "delete":
            return DropKey(key)
        case "delete-cas":
            return DropKey(key, cas=index)
        case "delete-tree":
            return DropKey(key, is_prefix=True)
        case "get":
            return ReadKey(key)
        case "get-or-empty":
            return ReadKey(key, may_miss=True)
        case "get-tree":
            return ReadKey(key, is_prefix=True)
        case "check-index":
            return CheckKey(key, revision=index)
        case "check-session":
            return CheckKey(key, holder=session)
        case "check-not-exists":
            return CheckKey(key)
        case _:
            return f'unknown KV verb "{step.verb[:80]}"'


def _value(step: _Kv) -> bytes:
    try:
        value = base64.b64decode(step.value, validate=True)
    except (binascii.Error, ValueError) as error:
        raise ConsulError(400, f"Failed to parse body: failed to decode value: {error}") from None

    if len(value) > VALUE_BYTES_MAX:
        raise ConsulError(
            413,
            f'Value for key "{step.key[:80]}" is too large ({len(value)} > {VALUE_BYTES_MAX} '
            "bytes)",
        )
    return value


def _conflict(call: Call, errors: list[_Error]) -> BufferedResponse:
    return call.plain(_TxnResponse(results=None, errors=errors), 409)


def _error_of(step: _Step, miss: Miss) -> str:
    assert step is not None, "An empty step must never be executed."
    return _key_error(step, miss) if isinstance(step, _Kv) else _catalog_error(step, miss)


def _key_error(step: _Kv, miss: Miss) -> str:
    key = step.key
    match miss.kind:
        case "stale":
            verb = "delete" if step.verb == "delete-cas" else "set"
            return f'failed to {verb} key "{key}", index is stale'
        case "held":
            return f'failed to lock key "{key}", lock is already held'
        case "delayed":
            return f'failed to lock key "{key}" due to lock delay'
        case "not-held":
            return f'failed to unlock key "{key}", lock isn\'t held, or is held by another session'
        case "unknown-holder":
            return f'invalid session "{step.session}"'
        case "exists":
            return f'key "{key}" exists'
        case "missing" if step.verb == "get":
            return f'key "{key}" doesn\'t exist'
        case "missing":
            what = "session" if step.verb == "check-session" else "index"
            return f'failed to check {what}, key "{key}" doesn\'t exist'
        case "revision":
            return (
                f'failed index check for key "{key}", current modify index {miss.found} != '
                f"{step.index}"
            )
        case "holder":
            return (
                f'failed session check for key "{key}", current session '
                f'"{short_key(miss.found)}" != "{step.session}"'
            )
        case "too-large":
            return "The transaction reads more than 1 MiB. Split it into smaller transactions."
        case "no-node" | "no-service" | "full":
            raise AssertionError("A key operation cannot fail with a catalog error.")
        case _:
            assert_never(miss.kind)
