"""Serve the configuration that Traefik's HTTP provider polls.

The operator writes the routers, so a tenant cannot expose an instance or take over a route by
registering it. Each service is one weighted list of servers, under the name that the request has
used for it. Traefik's access log therefore shows that name.

Traefik keeps its previous configuration unless the status is 200. A node that cannot resolve one of
the services therefore responds with an error, and never with a part of the configuration.

Source: https://doc.traefik.io/traefik/reference/install-configuration/providers/others/http/
"""

import re
from collections import Counter
from typing import Final

import msgspec

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.calls.destinations import destination_of
from waypost._base.protocol.native.wire import Resolve
from waypost._base.protocol.routing.offers import Candidate, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.schemes import scheme_of
from waypost._server.api.http_server.app import Response, compacted, response_of
from waypost._server.api.rest.call import Call
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.reads.shared import Version
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, in_slices, json_array
from waypost.errors import Invalid
from waypost.model import Instance, ServiceName, validate_service

# The names that need no escaping in JSON, and lack the "@" that precedes Traefik's provider.
NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_./-]*")


async def traefik_configuration(call: Call) -> Response:
    names = sorted(set(map(validate_service, call.query.all("service"))))
    if not names or not all(map(NAME.fullmatch, names)):
        raise Invalid(
            "A service name is missing, or Traefik cannot use it. Add '?service=NAME' for each "
            "service, with only letters, digits and the characters '_./-'.",
            field="service",
        )

    reads = call.reads.across_sites()
    await reads.make_fresh(Resolve(""))  # Only its default consistency matters, not the name.

    # The lists of servers are cached as JSON, so write the document around them by hand.
    parts = [b'{"http":{"services":{']
    separator = b""
    async for name in cooperatively(names):
        parts.append(separator + b'"%b":{"loadBalancer":{' % name.encode())
        parts += await _cached_servers(call, reads, call.service_of(name))
        parts.append(b"}}")
        separator = b","
    parts.append(b"}}}")
    return response_of(compacted(parts), b"application/json", [])


async def _cached_servers(call: Call, reads: ReadView, name: ServiceName) -> list[bytes]:
    """Return the members of a service's "loadBalancer" object, as pieces of JSON."""
    rows = reads.catalog.rows(name)
    rule = reads.catalog.routing(name)
    reads.require_sites(name)
    reads.require_providers(name)

    async def build() -> tuple[list[bytes], int]:
        weights = await _weights_by_url(rows, rule)
        servers = (
            msgspec.json.encode({"url": url, "weight": weight}) for url, weight in weights.items()
        )
        # Traefik rejects an empty object, so each service states one of the defaults.
        parts = await json_array(servers, b'"passHostHeader":true,"servers":[')
        size = sum(map(len, parts))
        return parts, size

    # The key is a hash of the inputs, so the value is valid for any site and principal. It never
    # becomes outdated either, so its version is a constant.
    effect = None if rule is None else rule.effect
    key = "traefik", name, len(rows), hash((*rows, effect))
    return await call.state.responses.get(key, lambda: Version(0), build, name)


async def _weights_by_url(rows: list[Row], rule: RoutingRule | None) -> dict[str, int]:
    """Return the weights of the instances that receive calls, in the same order on every node."""
    cache = encodings()
    urls = list[str]()
    candidates = list[Candidate]()
    async for row in cooperatively(rows):
        url, candidate = cache.call(_server_of, row)
        urls.append(url)
        candidates.append(candidate)

    offers = await in_slices(offers_for(rule, candidates))
    weights = Counter[str]()
    async for url, candidate in cooperatively(zip(urls, candidates, strict=True)):
        offer = offers[candidate]
        if offer.role == "serving":
            weights[url] += offer.exact_weight
    return weights


def _server_of(row: Row) -> tuple[str, Candidate]:
    record = unpack(row)
    return _url_of(record.instance), candidate_of(record)


def _url_of(instance: Instance) -> str:
    destination = destination_of(instance, "")
    if destination.uses_tls:
        scheme = "https"
    elif destination.port == instance.port and scheme_of(instance) in ("grpc", "h2c"):
        scheme = "h2c"
    else:
        scheme = "http"

    address = join_host_port(destination.host, destination.port)
    return f"{scheme}://{address.replace('%', '%25')}"  # An IPv6 zone needs escaping.
