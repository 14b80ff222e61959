"""Run a query for one service, whose instances may be at this site or at others.

A handler first calls ``read_service``, which waits as the query demands and finds the sites to read
from. It then passes the result to ``reply_with_entries``, with a function that builds the body.
"""

from collections.abc import Hashable
from typing import Final, NamedTuple

import msgspec

from waypost._compat.consul.call import JSON, Build, Call, read_headers
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.state import ConsulState
from waypost._server.api.http_server.app import Response, response_of
from waypost._server.registry.auth.principals import PRINCIPAL, identity_name
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.registry.reads.shared import Version
from waypost._server.registry.restores import RECENT
from waypost.model import Revision

_ANY_AGE_MS: Final = -1
"""The limit on staleness that accepts data of any age."""


class ServiceRead(msgspec.Struct, frozen=True):
    """What a handler needs to respond to a query for a service."""

    index: Revision
    service: str
    """The service that the requested name resolves to."""
    sites: list[ConsulState]
    replica_age_ms: int = 0
    """The age of the data that was replicated from other sites, or 0 if only one site is read."""


class _ServiceLane(NamedTuple):
    """Identifies the responses that are built one at a time, which limits their memory."""

    service: str
    audience: Hashable
    """Stands for the principal of a filtered query. It is None for all unfiltered queries."""


async def read_service(call: Call, name: str) -> ServiceRead:
    """Wait until the consistency mode and the blocking index of a query are satisfied."""
    # A query that names a datacenter reads only that site.
    names_datacenter = bool(call.query.datacenter)
    view = call.reads if names_datacenter else call.reads.across_sites()

    # Just after a restore from a backup, a service's providers may not have returned yet, so the
    # list that a client already has is better than this node's. Consul's clients recognize the
    # first words of this error as temporary, and keep their lists. The built-in service consists
    # of the servers, so it has no providers to wait for.
    if name != OWN_SERVICE and view.awaits_providers(name):
        raise ConsulError(500, f"No cluster leader: {RECENT}")

    is_wanted_but_absent = (
        not names_datacenter and view.catalog.shows(name) and not view.catalog.service(name)
    )
    if is_wanted_but_absent:
        return await _read_as_consumer(call, name)
    return await _read_here_or_across_sites(call, name)


async def _read_as_consumer(call: Call, name: str) -> ServiceRead:
    """Read a visible service that has no instances, and record that the client wants it."""
    consumers = call.features.registry.node.observers.consumers
    account = identity_name(PRINCIPAL.get())
    consumers.note_lookup(name, account)

    # A blocking query may last for minutes, so count it as a consumer for all of that time.
    # The node cannot ask a Consul client which instances it picks, so ``request_sample`` is empty.
    consumer = Consumer(account, name=lambda: account or "consul", request_sample=lambda: None)
    consumers.add(name, consumer)
    try:
        return await _read_here_or_across_sites(call, name)
    finally:
        consumers.remove(name, consumer)


async def _read_here_or_across_sites(call: Call, name: str) -> ServiceRead:
    """Read a service from all sites if other sites may provide it, and otherwise from one."""
    has_sites = bool(call.reads.site_names)
    names_datacenter = bool(call.query.datacenter)
    is_built_in = name == OWN_SERVICE
    if has_sites and not names_datacenter and not is_built_in:
        return await _read_across_sites(call, name)

    index = await call.read(call.state.topic_at_site(name, call.query.index))
    return ServiceRead(index, name, [call.state])


async def _read_across_sites(call: Call, name: str) -> ServiceRead:
    """Wait for a service at all sites, and then find the sites that provide its instances."""
    here = call.state
    query = call.query
    across = call.reads.across_sites()
    topic = here.topic_across_sites(name, query.index)
    if query.consistency == "consistent":
        await across.catch_up(name)
    index = await call.read(topic)

    max_stale_ms = query.max_stale_ms if query.consistency == "stale" else _ANY_AGE_MS
    age_ms = across.age_ms_of(name, max_stale_ms)

    # If this node lacks a site's data, it may wrongly conclude that the service has no usable
    # instances. ``require_sites`` raises an error in that case. A query that also accepts unhealthy
    # instances is exempt, as long as some instances are known.
    location = across.locate(name)
    accepts_partial_list = not query.is_set("passing") and bool(location.instances)
    if not accepts_partial_list:
        across.require_sites(name)

    sites = [here] if location.includes_here else []
    sites += [here.sites[site.name] for site in location.sites]
    if not location.instances:
        sites = []
    return ServiceRead(index, location.service, sites, age_ms)


async def reply_with_entries(
    call: Call, result: ServiceRead, endpoint: str, build: Build
) -> Response:
    """Respond with an endpoint's list for one service.

    The body is cached, so that it is built once for all principals with the same access to the
    service. It is reused until the service changes at any of the sites.
    """
    name = result.service
    sites = result.sites
    cache_key = _cache_key(call, result, endpoint)

    def current_version() -> Version:
        if sites == [call.state]:
            return call.state.service_version(name)
        # The revisions of several sites cannot be combined into one. List them in
        # ``Version.state`` instead, which the cache compares for equality.
        by_site = [(site.datacenter, site.service_version(name)) for site in sites]
        return Version(revision=0, state=by_site)

    # Each principal's filtered queries have their own lane, so they cannot delay the usual query.
    audience = call.state.audience if call.query.is_narrowed else None
    parts = await call.cached_body(cache_key, current_version, build, _ServiceLane(name, audience))

    headers = read_headers(call.reads, result.index, call.query, result.replica_age_ms)
    return response_of(parts, JSON, headers)


def _cache_key(call: Call, result: ServiceRead, endpoint: str) -> Hashable:
    """Return a key with everything that affects the body, including the principal's access."""
    query = call.query
    service_keys = [site.body_key(result.service, call.namespace) for site in result.sites]
    if query.is_narrowed:
        return endpoint, query.selection, *service_keys

    # Without filters, only ``passing`` affects the body. ``health.cached_entries`` looks up the
    # body by the same key, so the two must stay alike.
    return endpoint, query.is_set("passing"), *service_keys
