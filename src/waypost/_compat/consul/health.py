"""Handlers for ``/v1/health``, which lists service health and individual checks."""

from collections.abc import Iterable
from functools import partial
from itertools import chain
from typing import Final

from waypost._base.protocol.health_checks import ALIVE
from waypost._compat.consul.call import Call, decode_json, encode_array, encode_json
from waypost._compat.consul.catalog_view import CatalogView
from waypost._compat.consul.check_view import render_check
from waypost._compat.consul.filters import (
    CHECK_FIELDS,
    ENTRY_FIELDS,
    Datum,
    Test,
    entry_test,
    match_all,
    wanted_meta,
)
from waypost._compat.consul.lookups import CachedService, Lookup, read_service, reply_with_entries
from waypost._compat.consul.names import service_of
from waypost._compat.consul.node_view import has_meta
from waypost._compat.consul.state import ConsulState
from waypost._server.api.http_server.app import Response
from waypost._server.catalog.rows import pack
from waypost._server.registry.reads.encodings import encodings
from waypost._server.runtime.chunking import cooperatively, json_array, sorted_cooperatively
from waypost.model import Record

_STATUSES: Final = ("any", "passing", "warning", "critical")
_Encoded = tuple[str, str, bytes]  # The node, the id and the JSON of a check.


async def service(call: Call) -> Response:
    name = _service_name(call)
    test = entry_test(call.query, call.filter(ENTRY_FIELDS))
    only_passing = call.query.is_set("passing")

    read = await read_service(call, name)
    lookup = Lookup(call, read.service, read.sites, CatalogView.health_entry)
    build = partial(lookup.encode, test, only_passing=only_passing)
    return await reply_with_entries(call, read, "health", build)


def cached_entries(
    state: ConsulState, name: str, namespace: str, *, is_passing: bool
) -> bytes | None:
    """Return the unfiltered body that ``service`` has built, if it is current and not large.

    This is a shortcut for frequent lookups. The key is the one that ``reply_with_entries`` uses,
    and a large body is one that is cached in several parts.
    """
    key = "health", is_passing, state.body_key(name, namespace)
    parts: list[bytes] | None = state.responses.find(key, *state.service_version(name))
    return parts[0] if parts is not None and len(parts) == 1 else None


async def node_checks(call: Call) -> Response:
    test = _check_test(call)
    index = await call.read(call.state.checks)

    async def build() -> list[bytes]:
        view = call.view()
        name = call.rest
        records = await call.state.on_node(name)
        if not records and not call.state.has_node(name):
            return [b"[]"]

        own: list[_Encoded] = []
        async for record in cooperatively(records):
            own += _encoded(view.checks.render_for_instance(record), test)
        return await _array(_encoded(view.checks.render_for_node(name), test), own)

    return await call.reply_shared(index, build, call.state.checks)


async def service_checks(call: Call) -> Response:
    name = _service_name(call)
    test = _check_test(call)
    read = await read_service(call, name)

    async def build() -> list[bytes]:
        by_site = [
            await site.view(call.namespace).service_checks(read.service) for site in read.sites
        ]
        shown = chain.from_iterable(by_site)
        # ``encode_array`` skips None, and lets other tasks run even while it skips many checks.
        return await encode_array(check if check and test(check) else None for check in shown)

    return await reply_with_entries(call, read, "checks", build)


async def checks_by_status(call: Call) -> Response:
    call.require_rest("check state")
    wanted = call.rest
    test = _check_test(call)
    index = await call.read(call.state.checks)
    if wanted not in _STATUSES:  # An unknown status matches no check.
        return call.reply([], index)

    if wanted in ("critical", "warning"):
        build = partial(_failing_checks, call, wanted, test)
    else:
        build = partial(_all_checks, call, wanted, test)
    return await call.reply_shared(index, build, call.state.checks)


async def _failing_checks(call: Call, status: str, test: Test) -> list[bytes]:
    """List the critical or warning checks, without visiting the healthy instances."""
    view = call.view()
    checks: list[_Encoded] = []

    async for name, states in cooperatively(list(call.reads.catalog.checks.nodes.items())):
        shown = [render_check(state, name) for state in states if state.status == status]
        checks += _encoded(_with_status(shown, status), test)

    maybe_failing = await call.state.by_failing.find(True)
    async for record in cooperatively(maybe_failing):
        if call.lists(record.instance.service):
            shown = view.checks.render_for_instance(record)
            checks += _encoded(_with_status(shown, status), test)

    return await _array([], checks)


async def _all_checks(call: Call, status: str, test: Test) -> list[bytes]:
    """List the checks of all nodes and instances whose status is "passing", or "any".

    The list for "any" needs care if a node has stopped responding. Its checks are then critical,
    and all its instances are suspect. Waypost still sends calls to the fallbacks among them. But
    Fabio, a load balancer that reads this list, drops every instance on a node with a critical
    check. Therefore:

    1. A node that runs a fallback is shown as if it were still responding.
    2. The other suspect instances report the failure in a check of their own.
    """
    cache = encodings()
    is_narrowed = call.query.is_narrowed

    def matching(checks: tuple[_Encoded, ...]) -> Iterable[_Encoded]:
        return [check for check in checks if test(decode_json(check[2]))] if is_narrowed else checks

    of_instances: list[_Encoded] = []
    fallback_nodes = set[str]()
    async for name in cooperatively(filter(call.lists, call.reads.catalog.service_names())):
        service = CachedService(call.state, name, call.namespace)
        async for member in cooperatively(await service.members()):
            of_instances += matching(service.encode(member, _encode_instance_checks, status))
            if status == "any" and service.is_fallback(member):
                fallback_nodes.add(member.node)

    of_nodes: list[_Encoded] = []
    async for name, _ in cooperatively(await call.view().nodes.list_all()):
        catalog = call.reads.catalog
        inputs = name, status, name in fallback_nodes, catalog.rules_revision
        key = _encode_node_checks, pack(catalog.checks.of_node(name)), *inputs
        of_nodes += matching(cache.get(key, _encode_node_checks, call, *inputs))

    return await _array(of_nodes, of_instances)


def _encode_instance_checks(view: CatalogView, record: Record, status: str) -> tuple[_Encoded, ...]:
    shown = view.checks.render_for_instance(record, node_may_look_healthy=status == "any")
    return tuple(_encoded(_with_status(shown, status), match_all))


def _encode_node_checks(
    call: Call, name: str, status: str, runs_fallback: bool, rules_revision: int
) -> tuple[_Encoded, ...]:
    shown = call.view().checks.render_for_node(name, affects_fallback=runs_fallback)
    revised = [_with_rules_revision(check, rules_revision) for check in shown]
    return tuple(_encoded(_with_status(revised, status), match_all))


def _with_status(checks: Iterable[Datum], status: str) -> Iterable[Datum]:
    return (check for check in checks if status in ("any", check["Status"]))


def _with_rules_revision(check: Datum, rules_revision: int) -> Datum:
    """Return a node's check, changed so that clients notice the latest change of a routing rule.

    Traefik reloads its services when the list of checks changes. A new routing rule, such as a
    traffic split, changes their weights but no check, and Consul's watch library ignores a response
    with an equal body. The check ``serfHealth``, which every node has, therefore shows the
    revision of the rules as its ``ModifyIndex``, unless its own is newer.
    """
    is_older = check["CheckID"] == ALIVE and check["ModifyIndex"] < rules_revision
    return {**check, "ModifyIndex": rules_revision} if is_older else check


def _check_test(call: Call) -> Test:
    test = call.filter(CHECK_FIELDS)
    meta = wanted_meta(call.query)
    reads = call.reads

    def matches(check: Datum) -> bool:
        if meta and not has_meta(reads.catalog, check["Node"], meta):
            return False
        return test(check)

    return matches


def _encoded(checks: Iterable[Datum], test: Test) -> list[_Encoded]:
    """Encode the checks that pass the test, each with its sort key."""
    return [
        (check["Node"], check["CheckID"], encode_json(check)) for check in checks if test(check)
    ]


async def _array(first: list[_Encoded], others: list[_Encoded]) -> list[bytes]:
    """Build an array of the checks in ``first``, followed by ``others`` in sorted order."""
    return await json_array(json for *_, json in chain(first, await sorted_cooperatively(others)))


def _service_name(call: Call) -> str:
    call.require_rest("service name")
    return service_of(call.rest, call.namespace)
