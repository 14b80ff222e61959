"""Handlers for ``/v1/health``, which lists service health and individual checks."""

from itertools import chain
from typing import Any, Final

from waypost._server.api.consul.call import JSON, Call, encode_json
from waypost._server.api.consul.catalog_view import CatalogView, check, only_passing
from waypost._server.api.consul.errors import ConsulError
from waypost._server.api.consul.filters import (
    CHECK_FIELDS,
    ENTRY_FIELDS,
    Test,
    by_check,
    chosen_entries,
    wanted_meta,
)
from waypost._server.api.consul.names import service_of
from waypost._server.api.consul.state import ConsulState
from waypost._server.api.http_server.app import AsgiResponse, BufferedResponse
from waypost._server.registry.chunking import cooperatively, json_array, sorted_cooperatively

_STATES: Final = ("any", "passing", "warning", "critical")


async def service(call: Call) -> BufferedResponse:
    """List the instances of a service, each with its node and its checks."""
    name = _name(call)
    test = call.filter(ENTRY_FIELDS)
    is_passing = call.query.is_set("passing")
    index, name, sites = await call.read_service(name)
    if test is None and not call.query.is_narrowed and len(sites) == 1:
        body = sites[0].entries(name, is_passing=is_passing)
        return BufferedResponse.of(body, 200, JSON, call.headers(index))
    entries = [each for view in _views(sites) for each in view.health_entries(name)]
    entries = chosen_entries(call.query, entries, test)
    if is_passing:
        entries = only_passing(entries)
    return call.reply(entries, index)


async def node(call: Call) -> BufferedResponse:
    """List the checks of a node and of the services on it."""
    test = call.filter(CHECK_FIELDS)
    index = await call.read(call.state.checks)
    view = call.view()
    name = call.rest
    records = await call.state.on_node(name)
    if not records and not call.state.has_node(name):
        return call.reply([], index)
    own = [each for record in records for each in view.own_checks(record)]
    found = [*view.node_checks(name), *sorted(own, key=by_check)]
    return call.reply(_chosen(call, found, test), index)


async def checks(call: Call) -> BufferedResponse:
    """List the checks of a service's instances."""
    name = _name(call)
    test = call.filter(CHECK_FIELDS)
    index, name, sites = await call.read_service(name)
    found = [each for view in _views(sites) for each in _checks_of(view, name)]
    return call.reply(_chosen(call, found, test), index)


async def state(call: Call) -> AsgiResponse:
    """List all checks with the requested status."""
    wanted = call.rest
    if not wanted:
        raise ConsulError(400, "Missing check state")
    test = call.filter(CHECK_FIELDS)
    index = await call.read(call.state.checks)
    if wanted not in _STATES:  # An unknown status matches no check.
        return call.reply([], index)

    def encoded(checks: list[dict[str, Any]]) -> list[tuple[str, str, bytes]]:
        checks = [each for each in checks if wanted in ("any", each["Status"])]
        return [(*by_check(each), encode_json(each)) for each in _chosen(call, checks, test)]

    async def make() -> list[bytes]:
        view, catalog = call.view(), call.reads.catalog
        of_nodes: list[tuple[str, str, bytes]] = []
        others: list[tuple[str, str, bytes]] = []
        if wanted in ("critical", "warning"):
            async for name, states in cooperatively(list(catalog.checks.nodes.items())):
                others += encoded([check(each, name) for each in states if each.status == wanted])
            async for record in cooperatively(await call.state.by_failing.find(True)):
                if catalog.shows(record.instance.service):
                    others += encoded(view.own_checks(record))
        else:
            async for name, _ in cooperatively(await view.nodes.all()):
                of_nodes += encoded(view.node_checks(name))
            async for name in cooperatively(catalog.service_names()):
                others += encoded(_checks_of(view, name))
        return await json_array(
            json for *_, json in chain(of_nodes, await sorted_cooperatively(others))
        )

    return await call.reply_cached(f"state {wanted}", call.state.checks, index, make)


def _chosen(call: Call, checks: list[dict[str, Any]], test: Test | None) -> list[dict[str, Any]]:
    """Return the checks that match the ``node-meta`` parameters and the filter."""
    if meta := wanted_meta(call.query):
        nodes = call.view().nodes
        checks = [each for each in checks if nodes.has_meta(each["Node"], meta)]
    return checks if test is None else [each for each in checks if test(each)]


def _views(sites: list[ConsulState]) -> list[CatalogView]:
    """Return a catalog view for each site that provides instances of a service.

    Suspect instances are normally reported as passing if no healthy instance exists. That fallback
    is disabled for the local site if other sites also provide instances.
    """
    views = [site.view() for site in sites]
    for site, view in zip(sites, views, strict=True):
        view.has_last_resort = len(sites) == 1 or not site.sites
    return views


def _checks_of(view: CatalogView, name: str) -> list[dict[str, Any]]:
    return [each for record in view.records(name) for each in view.own_checks(record)]


def _name(call: Call) -> str:
    if not call.rest:
        raise ConsulError(400, "Missing service name")
    return service_of(call.rest)
