"""Handlers for ``/v1/catalog``, which reads and writes nodes and services without an agent.

Checks registered through these endpoints are never probed. They keep the status that the client
last reported.

The reads are blocking queries on three topics. ``state.tags`` changes with the names and tags of
the services, and ``state.nodes`` with the list of nodes. ``state.checks`` is the broadest topic. It
changes with any instance, node or check.
"""

import re
from collections.abc import Iterable
from functools import partial
from itertools import chain, starmap
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from waypost._base.protocol.check_validation import validate_node
from waypost._base.protocol.health_checks import NodeEntry
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    DropCheck,
    DropNode,
    PutNode,
    Register,
)
from waypost._compat.consul.call import (
    Call,
    encode_array,
    encode_json,
    encode_object,
    encode_sorted,
)
from waypost._compat.consul.catalog_view import CatalogView
from waypost._compat.consul.check_forms import CheckForm, WantedCheck, read_status, reported_check
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.filters import (
    FLAT_FIELDS,
    NODE_FIELDS,
    SERVICE_FIELDS,
    Test,
    flat_test,
    has_pairs,
    match_all,
    wanted_meta,
)
from waypost._compat.consul.lookups import Lookup, read_service, reply_with_entries
from waypost._compat.consul.names import service_of
from waypost._compat.consul.precedence import may_change, put_by_id, rank_of
from waypost._compat.consul.registration import (
    CheckParent,
    choose_instance_id,
    put_check,
    remove_same_id,
    require_registration,
)
from waypost._compat.consul.service_forms import ServiceForm, wanted_in_catalog
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.registry.auth.principals import is_allowed, note_listing
from waypost._server.registry.namespaces import short_name
from waypost._server.registry.reads.catalog_reader import CatalogReader, nearest_check, own_check
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.model import Record, dotted_name, written_name

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


async def datacenters(call: Call) -> BufferedResponse:
    return call.plain([call.state.datacenter, *call.state.sites])


async def services(call: Call) -> Response:
    note_listing()
    test = call.filter(FLAT_FIELDS)

    is_filtered = test is not match_all or bool(wanted_meta(call.query))
    if is_filtered:
        # A filter can test any field of an instance or its node, so any change may matter.
        index = await call.read(call.state.checks)
        build = partial(_matching_services, call, flat_test(call.query, test))
        return await call.reply_shared(index, build, call.state.checks)

    index = await call.read_digests(call.state.tags)
    return await call.reply_shared(index, partial(_all_services, call), call.state.tags)


async def _all_services(call: Call) -> list[bytes]:
    """Encode the services that the client may list, from the table that all clients share."""
    rows = call.state.tags.rows.copy()
    tags_by_name: dict[str, tuple[str, ...]] = {}
    async for service, row in cooperatively(rows.items()):
        if call.lists(service):
            tags_by_name[_name_for_client(call, service, row.spelled_name)] = row.tags
    tags_by_name[OWN_SERVICE] = ()
    return await encode_sorted(tags_by_name)


async def _matching_services(call: Call, test: Test) -> list[bytes]:
    """Encode the services that have matching instances, with the tags of those instances."""
    await call.state.tags.refresh()
    view = call.view()
    catalog = call.reads.catalog

    tags_by_name: dict[str, list[str]] = {}
    async for service in cooperatively((OWN_SERVICE, *catalog.service_names())):
        if service != OWN_SERVICE and not call.lists(service):
            continue
        entries = cooperatively(await view.entries(service, CatalogView.catalog_entry))
        tag_lists = {tuple(entry["ServiceTags"]) async for entry in entries if test(entry)}
        if not tag_lists:
            continue

        name = _name_for_client(call, service, _spelled_name(call, catalog, service))
        tags_by_name[name] = sorted(set(chain.from_iterable(tag_lists)))

    return await encode_sorted(tags_by_name)


def _spelled_name(call: Call, catalog: CatalogReader, service: str) -> str:
    """Return a service's name as the unfiltered list spells it, including the letter case.

    The table has no row for the built-in service, or for a service that was registered after the
    last refresh. All clients share the table, so a row is used only if this client may see it.
    """
    row = call.state.tags.rows.get(service)
    if row is not None and catalog.shows(service):
        return row.spelled_name
    return dotted_name(service)


def _name_for_client(call: Call, service: str, spelled_name: str) -> str:
    """Return a service's name relative to the client's default namespace.

    The service ``team-a/orders`` may have the spelled name ``Orders.service.team-a.ns``. A client
    without a namespace gets that name, and a client in ``team-a`` gets ``Orders``.
    """
    if not call.namespace or service == OWN_SERVICE:
        return spelled_name
    with_slash = written_name(spelled_name)  # For example, "team-a/Orders".
    return short_name(with_slash, call.namespace)


async def service(call: Call) -> Response:
    """List the instances of a service, each merged with its node into one flat object."""
    call.require_rest("service name")
    test = flat_test(call.query, call.filter(FLAT_FIELDS))
    read = await read_service(call, service_of(call.rest, call.namespace))
    lookup = Lookup(call, read.service, read.sites, CatalogView.catalog_entry)
    return await reply_with_entries(call, read, "catalog", partial(lookup.encode, test))


async def nodes(call: Call) -> Response:
    test = call.filter(NODE_FIELDS)
    index = await call.read_digests(call.state.nodes)

    async def build() -> list[bytes]:
        view = call.view().nodes
        meta = wanted_meta(call.query)

        def render_if_wanted(name: str, address: str) -> dict[str, Any] | None:
            node = view.render(name, address)
            return node if has_pairs(node["Meta"], meta) and test(node) else None

        # ``encode_array`` skips None, and lets other tasks run while it skips many nodes.
        return await encode_array(starmap(render_if_wanted, await view.list_all()))

    return await call.reply_shared(index, build, call.state.nodes)


async def node(call: Call) -> Response:
    """Return a node and its services keyed by id, or null if the node is unknown."""
    test = call.filter(SERVICE_FIELDS)
    index = await call.read(call.state.checks)

    async def build() -> list[bytes]:
        shown, services = await _on_node(call, test)
        if shown is None:
            return [b"null"]

        start = b'{"Node":%b,"Services":{' % encode_json(shown)
        by_id: dict[str, msgspec.Raw] = {}
        async for key, entry in cooperatively(services):
            put_by_id(by_id, key, entry)
        return await encode_object(by_id.items(), start, b"}}")

    return await call.reply_shared(index, build, call.state.checks)


async def node_services(call: Call) -> Response:
    test = call.filter(SERVICE_FIELDS)
    index = await call.read(call.state.checks)

    async def build() -> list[bytes]:
        shown, services = await _on_node(call, test)
        start = b'{"Node":%b,"Services":[' % encode_json(shown)
        return await encode_array((entry for _, entry in services), start, b"]}")

    return await call.reply_shared(index, build, call.state.checks)


async def _on_node(
    call: Call, test: Test
) -> tuple[dict[str, Any] | None, Iterable[tuple[str, msgspec.Raw]]]:
    """Return the requested node, or None if it is unknown, and its matching services by id."""
    call.require_rest("node name")
    name = call.rest
    view = call.view()
    records = await call.state.on_node(name)
    if not records and not call.state.has_node(name):
        return None, ()

    # If the node is a registry server, it also runs the built-in service.
    built_in = [
        entry["Service"] for entry in view.server_entries() if entry["Node"]["Node"] == name
    ]
    entries = chain(built_in, map(view.services.render_for_catalog, records))
    by_id = [
        (entry["ID"], msgspec.Raw(encode_json(entry)))
        async for entry in cooperatively(entries)
        if test(entry)
    ]

    # A node that was never registered has no address of its own. It takes the host of its first
    # instance in the order of ``rank_of``, which follows the arrival of the services on the node.
    first = min(records, key=partial(rank_of, call.reads.catalog), default=None)
    node = view.nodes.render(name, "" if first is None else first.instance.host)
    return node, await sorted_cooperatively(by_id, itemgetter(0))


class RegisterForm(msgspec.Struct):
    """The request body of ``catalog/register``. Field names are lowercase without underscores."""

    datacenter: str = ""
    id: str = ""
    node: str = ""
    address: str = ""
    taggedaddresses: dict[str, str] = {}
    nodemeta: dict[str, str] = {}
    service: ServiceForm | None = None
    check: CheckForm | None = None
    checks: list[CheckForm] = []
    skipnodeupdate: bool = False


class DeregisterForm(msgspec.Struct):
    """The request body of ``catalog/deregister``, which names a node, a service or a check."""

    datacenter: str = ""
    node: str = ""
    serviceid: str = ""
    checkid: str = ""


def require_node(name: str) -> None:
    """Raise Consul's error if a request names no node."""
    if not name:
        raise ConsulError(400, "Must provide node")


def validate_node_id(text: str) -> None:
    """Raise Consul's error unless a node's id is empty or a UUID."""
    if text and not _UUID.fullmatch(text):
        raise ConsulError(400, f"Bad node ID: {text[:80]!r} is not a UUID")


async def register(call: Call) -> BufferedResponse:
    form = await call.body(RegisterForm)
    call.check_datacenter(form.datacenter)
    require_node(form.node)
    if not form.address and not form.skipnodeupdate:
        raise ConsulError(400, "Must provide address if SkipNodeUpdate is not set")
    validate_node_id(form.id)

    if form.service is None:
        await _register(call, form)
    else:
        await call.in_turn(form.node, form.service.service_id, partial(_register, call, form))
    return call.plain(True)


async def _register(call: Call, form: RegisterForm) -> None:
    """Commit the node, the service and the checks of a registration as one log entry."""
    node_commands = _node_commands(form)

    # The instance that each Consul service id in the request refers to. It must include the
    # request's own service, which is not in the catalog yet.
    instances: dict[str, CheckParent] = {}
    service_commands: list[Command] = []
    if form.service is not None:
        new_service = _prepare_service(call, form, form.service)
        instances[new_service.service_id] = new_service.as_parent
        service_commands = new_service.commands

    failing_node_checks: list[Command] = []
    other_checks: list[Command] = []
    for check in (form.check, *form.checks):
        if check is None or check.is_empty:
            continue
        if not check.check_id:
            raise ConsulError(400, "The check needs a CheckID or a Name.")

        if check.serviceid and check.serviceid not in instances:
            instances[check.serviceid] = await _find_instance(call, form.node, check.serviceid)
        parent = instances[check.serviceid] if check.serviceid else CheckParent(node=form.node)

        is_failing_node_check = not check.serviceid and check.status != "passing"
        group = failing_node_checks if is_failing_node_check else other_checks
        group.extend(_check_commands(call, form.node, parent, check))

    # A node's failing checks precede the service, so that watchers never see it as passing.
    commands = [*node_commands, *failing_node_checks, *service_commands, *other_checks]
    await call.write(commands, ignore_missing=True)


def _node_commands(form: RegisterForm) -> list[Command]:
    """Return the command that writes the node's entry, unless the entry is skipped."""
    if form.skipnodeupdate:
        return []

    entry = NodeEntry(
        name=form.node,
        address=form.address,
        id=form.id,
        tagged_addresses=form.taggedaddresses,
        meta=form.nodemeta,
    )
    validate_node(entry)
    # If the client lacks permission to write the node, register only the service. The node entry
    # is optional, because each instance stores its own address.
    if form.service is not None and not is_allowed(PutNode(entry)):
        return []
    return [PutNode(entry)]


class _NewService(NamedTuple):
    """The service in a registration, before it is written."""

    service_id: str

    # The parent for the checks in the same request that refer to `service_id`.
    as_parent: CheckParent

    commands: list[Command]


def _prepare_service(call: Call, form: RegisterForm, service: ServiceForm) -> _NewService:
    """Validate a service, choose its instance id, and build the commands that register it."""
    catalog = call.reads.catalog
    want = wanted_in_catalog(service, call.namespace)
    require_registration(catalog, want)
    records = catalog.service(want.service) or {}
    instance_id = choose_instance_id(records, want.service_id, form.node, prefers_plain_id=False)
    address = form.address or call.view().nodes.address(form.node, "127.0.0.1")

    removals = remove_same_id(catalog, form.node, want)
    instance = want.instance(instance_id, form.node, address)
    parent = CheckParent(service=want.service, instance_id=instance_id)
    return _NewService(want.service_id, parent, [*removals, Register(instance)])


async def _find_instance(call: Call, node: str, service_id: str) -> CheckParent:
    """Return the registered instance that a check's ``ServiceID`` refers to."""
    records = await call.state.on_node(node, service_id)
    if not records:
        raise ConsulError(500, f'ServiceID "{service_id[:200]}" is not registered on the node.')
    return CheckParent.of_instance(records[0].instance)


def _check_commands(call: Call, node: str, parent: CheckParent, form: CheckForm) -> list[Command]:
    """Return the commands that attach a check to a service or node.

    Check ids are unique per node, so the check is removed from any previous parent that the client
    may change.
    """
    status = read_status(form.status, "critical")
    existing = own_check(call.reads.catalog, node, form.check_id)
    want = WantedCheck(reported_check(form, form.check_id), status, form.output)
    return put_check(existing, parent, want)


async def deregister(call: Call) -> BufferedResponse:
    """Remove a service, a check, or a node with all of its services and checks.

    The request also succeeds if the target does not exist. A client that shares the node or the id
    with others removes only the part that it may change.
    """
    form = await call.body(DeregisterForm)
    call.check_datacenter(form.datacenter)
    require_node(form.node)

    await call.catch_up_with_leader()
    if form.serviceid:
        commands = await _service_removal(call, form.node, form.serviceid)
    elif form.checkid:
        commands = _check_removal(call, form.node, form.checkid)
    else:
        commands = await _node_removal(call, form.node)

    await call.write(commands, ignore_missing=True)
    return call.plain(True)


def _check_removal(call: Call, node: str, check_id: str) -> list[Command]:
    state = nearest_check(call.reads.catalog, node, check_id)
    if state is None:
        return []
    return [DropCheck(*CheckParent.of_check(state), check_id)]


async def _service_removal(call: Call, node: str, service_id: str) -> list[Command]:
    catalog = call.reads.catalog
    records = await call.state.on_node(node, service_id)
    own = [record for record in records if may_change(catalog, record)]
    # If the client may change none of them, try to remove all, so that the request is denied.
    return _deregistrations(own or records)


async def _node_removal(call: Call, node: str) -> list[Command]:
    catalog = call.reads.catalog
    records = await call.state.on_node(node)
    own = [record for record in records if may_change(catalog, record)]
    # If the client may change none of them, try to remove all, so that the request is denied.
    commands = _deregistrations(own or records)

    is_in_catalog = node in catalog.nodes.entries or bool(catalog.checks.of_node(node))
    if not is_in_catalog:
        return commands
    if own and not is_allowed(DropNode(node)):
        return commands  # The client may remove its own services, but the node must stay.
    return [*commands, DropNode(node)]


def _deregistrations(records: list[Record]) -> list[Command]:
    return [Deregister(record.instance.service, record.instance.id) for record in records]
