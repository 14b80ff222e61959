"""Handlers for ``/v1/catalog``, which reads and writes nodes and services without an agent.

Checks registered through these endpoints are never probed. They keep the status that the client
last reported.
"""

import re
from collections.abc import Iterable
from functools import partial
from itertools import chain, starmap
from operator import itemgetter
from typing import Any, Final, cast

import msgspec

from waypost._compat.consul.agent import displaced, instance_id, put_check
from waypost._compat.consul.bodies import (
    CheckForm,
    ServiceForm,
    read_status,
    reported_check,
    wanted_in_catalog,
)
from waypost._compat.consul.call import (
    Call,
    encode_array,
    encode_json,
    encode_object,
    encode_sorted,
)
from waypost._compat.consul.catalog_view import CatalogView, may_change, put_by_id, rank_of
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
from waypost._compat.consul.lookups import Lookup
from waypost._compat.consul.names import service_of
from waypost._protocol.health_checks import NodeEntry, validate_node
from waypost._protocol.native.commands import (
    Command,
    Deregister,
    DropCheck,
    DropNode,
    PutNode,
    Register,
)
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.registry.auth.principals import is_allowed, note_listing
from waypost._server.registry.namespaces import short_name
from waypost._server.registry.reads.catalog_reader import nearest_check, own_check
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.model import dotted_name, written_name

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


async def datacenters(call: Call) -> BufferedResponse:
    return call.plain([call.state.datacenter, *call.state.sites])


async def services(call: Call) -> Response:
    """List all services with their tags."""
    note_listing()
    test = call.filter(FLAT_FIELDS)
    if test is not match_all or wanted_meta(call.query):
        index = await call.read(call.state.checks)
        build = partial(_matching_services, call, flat_test(call.query, test))
        return await call.reply_shared(index, build, call.state.checks)

    index = await call.read_digests(call.state.tags)
    return await call.reply_shared(index, partial(_all_services, call), call.state.tags)


async def _all_services(call: Call) -> list[bytes]:
    rows = cast("dict[str, tuple[str, tuple[str, ...]]]", call.state.tags.rows.copy())
    listed: dict[str, tuple[str, ...]] = {}
    async for name in cooperatively(rows):
        if call.lists(name):
            shown, tags = rows[name]
            listed[_respelled(call, name, shown)] = tags
    listed[OWN_SERVICE] = ()
    return await encode_sorted(listed)


async def _matching_services(call: Call, test: Test) -> list[bytes]:
    await call.state.tags.refresh()
    rows = cast("dict[str, tuple[str, object]]", call.state.tags.rows)
    view = call.view()
    catalog = call.reads.catalog

    listed: dict[str, list[str]] = {}
    async for name in cooperatively((OWN_SERVICE, *catalog.service_names())):
        if name != OWN_SERVICE and not call.lists(name):
            continue
        entries = cooperatively(await view.entries(name, CatalogView.catalog_entry))
        tag_lists = {tuple(entry["ServiceTags"]) async for entry in entries if test(entry)}
        if not tag_lists:
            continue

        if name in rows and catalog.shows(name):
            shown, _ = rows[name]
        else:
            shown = dotted_name(name)
        tags = set(chain.from_iterable(tag_lists))
        listed[_respelled(call, name, shown)] = sorted(tags)

    return await encode_sorted(listed)


def _respelled(call: Call, service: str, listed: str) -> str:
    """Convert a name from the list that all clients share to the client's name for the service."""
    if not call.namespace or service == OWN_SERVICE:
        return listed
    return short_name(written_name(listed), call.namespace)


async def service(call: Call) -> Response:
    """List the instances of a service, each merged with its node into one flat object."""
    call.require_rest("service name")
    test = flat_test(call.query, call.filter(FLAT_FIELDS))
    index, name, sites = await call.read_service(service_of(call.rest, call.namespace))
    lookup = Lookup(call, name, sites, CatalogView.catalog_entry)
    return await call.reply_entries(index, name, sites, "catalog", partial(lookup.encode, test))


async def nodes(call: Call) -> Response:
    test = call.filter(NODE_FIELDS)
    index = await call.read_digests(call.state.nodes)

    async def build() -> list[bytes]:
        view = call.view().nodes
        meta = wanted_meta(call.query)

        def if_wanted(node: dict[str, Any]) -> dict[str, Any] | None:
            return node if has_pairs(node["Meta"], meta) and test(node) else None

        shown = starmap(view.shown, await view.all())
        return await encode_array(map(if_wanted, shown))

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
    """Return a node and a list of its services."""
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
    own = [entry["Service"] for entry in view.server_entries() if entry["Node"]["Node"] == name]
    by_id = [
        (entry["ID"], msgspec.Raw(encode_json(entry)))
        async for entry in cooperatively(chain(own, map(view.service, records)))
        if test(entry)
    ]

    # An unregistered node takes its address from the instance with the lowest rank.
    owner = min(records, key=partial(rank_of, call.reads.catalog), default=None)
    node = view.nodes.shown(name, "" if owner is None else owner.instance.host)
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
    """Register a node, optionally with a service and checks."""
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
    commands: list[Command] = []
    entry = NodeEntry(
        name=form.node,
        address=form.address,
        id=form.id,
        tagged_addresses=form.taggedaddresses,
        meta=form.nodemeta,
    )
    if not form.skipnodeupdate:
        validate_node(entry)
        # If the client lacks permission to write the node, register only the service. The node
        # entry is optional, because each instance stores its own address.
        if form.service is None or is_allowed(PutNode(entry)):
            commands.append(PutNode(entry))

    # The service and instance id that each Consul service id in the request refers to. The two
    # helpers below add to it.
    placed = dict[str, tuple[str, str]]()
    later: list[Command] = []  # The commands that follow the node and its failing checks.
    if form.service is not None:
        later = _service_commands(call, form, form.service, placed)

    for check in filter(None, (form.check, *form.checks)):
        if check.is_empty:
            continue
        of_check = await _check_commands(call, form.node, check, placed)
        if check.serviceid or check.status == "passing":
            later += of_check
        else:
            # A node's failing check comes first, so that watchers never see the service as passing.
            commands += of_check

    await call.write(commands + later, may_be_gone=True)


async def deregister(call: Call) -> BufferedResponse:
    """Remove a service, a check, or a node with all of its services and checks.

    The request also succeeds if the target does not exist. A client that shares the node or the id
    with others removes only the part that it may change.
    """
    form = await call.body(DeregisterForm)
    call.check_datacenter(form.datacenter)
    require_node(form.node)

    await call.catch_up_with_leader()
    catalog = call.reads.catalog
    commands: list[Command] = []
    if form.checkid and not form.serviceid:
        state = nearest_check(catalog, form.node, form.checkid)
        if state is not None:
            commands.append(DropCheck(state.service, state.id, state.node, form.checkid))
    else:
        records = await call.state.on_node(form.node, form.serviceid)
        own = [record for record in records if may_change(catalog, record)]
        # If the client may change none of them, try to remove all, so that the request is denied.
        removed = own or records
        commands = [Deregister(record.instance.service, record.instance.id) for record in removed]

        is_known = form.node in catalog.nodes.entries or catalog.checks.of_node(form.node)
        if not form.serviceid and is_known:
            is_only_partly_allowed = bool(own) and not is_allowed(DropNode(form.node))
            if not is_only_partly_allowed:
                commands.append(DropNode(form.node))

    await call.write(commands, may_be_gone=True)
    return call.plain(True)


def _service_commands(
    call: Call, form: RegisterForm, service: ServiceForm, placed: dict[str, tuple[str, str]]
) -> list[Command]:
    """Return the commands that register a service, and record its instance in ``placed``."""
    catalog = call.reads.catalog
    want = wanted_in_catalog(service, call.namespace)
    records = catalog.service(want.service) or {}
    name = instance_id(records, want.service_id, form.node, is_alone=False)
    address = form.address or call.view().nodes.address(form.node, "127.0.0.1")
    placed[want.service_id] = want.service, name
    return [*displaced(catalog, form.node, want), Register(want.instance(name, form.node, address))]


async def _check_commands(
    call: Call, node: str, form: CheckForm, placed: dict[str, tuple[str, str]]
) -> list[Command]:
    """Return the commands that attach a check to a service or node.

    Check ids are unique per node, so the check is removed from any previous owner that the client
    may change.
    """
    check_id = form.check_id
    if not check_id:
        raise ConsulError(400, "The check needs a CheckID or a Name.")

    service = ""
    instance = ""
    of_node = node
    if form.serviceid:
        if form.serviceid not in placed:
            records = await call.state.on_node(node, form.serviceid)
            if not records:
                raise ConsulError(
                    500, f'ServiceID "{form.serviceid[:200]}" is not registered on the node.'
                )
            placed[form.serviceid] = records[0].instance.service, records[0].instance.id
        service, instance = placed[form.serviceid]
        of_node = ""

    form.status = read_status(form.status, "critical")
    before = own_check(call.reads.catalog, node, check_id)
    return put_check(before, (service, instance, of_node), reported_check(form, check_id), form)
