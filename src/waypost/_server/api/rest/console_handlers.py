"""The handlers for the web console's static files, and for the diagnostic data that it shows."""

import asyncio
from datetime import UTC, datetime
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final
lazy import gzip

import msgspec

from waypost._base.protocol.access.identities import grants_text
from waypost._base.protocol.json_views import InstanceView, instance_view
from waypost._base.protocol.native.diagnostics import Failure, ServiceDetails
from waypost._base.protocol.native.wire import AUDIT, Inspect
from waypost._base.protocol.timestamps import parse_time
from waypost._server.api.http_server.app import Response, response_of
from waypost._server.api.http_server.errors import UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse, encode_headers
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.handlers import conditions_of, json_response
from waypost._server.catalog.rows import pack, unpack
from waypost._server.features.access.identities import TokenView
from waypost._server.features.diagnostics.explanations import failures_of
from waypost._server.features.diagnostics.history import NOW_MS
from waypost._server.features.diagnostics.operations import NAMESPACES_MAX
from waypost._server.features.diagnostics.search import search
from waypost._server.features.diagnostics.service_list import ORDERS
from waypost._server.registry.auth.principals import require_request
from waypost._server.registry.reads.offers import select_in_slices
from waypost._server.runtime.chunking import json_array
from waypost.errors import Invalid
from waypost.model import Query, validate_namespace

# The maximum number of keys, agents or audit entries per response, which keeps it small.
LISTED_MAX: Final = 200

# The number of audit entries that can be skipped. The node has to read the skipped ones.
AUDIT_OFFSET_MAX: Final = 10_000

_AUDIT_PERIOD_MS: Final = 86_400_000  # The console shows the audit entries of the last day.
_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript"}
_HEADERS: Final = {
    "content-security-policy": "default-src 'none'; connect-src 'self'; img-src data:; "
    "script-src 'self'; style-src 'self'; frame-ancestors 'none'; base-uri 'none'",
    "x-content-type-options": "nosniff",
    "cache-control": "no-cache",
}
_LIBRARY_HEADERS: Final = _HEADERS | {
    "cache-control": "max-age=31536000, immutable",  # A library's file name contains its version.
    "vary": "accept-encoding",
}


async def find(call: Call) -> Response:
    """Return one page of the services, instances and keys that contain a text."""
    results = await search(
        call.registry.node,
        call.features.diagnostics.services,
        call.query.one("text"),
        _searched_namespace(call),
        limit=call.query.number("limit", 50),
        offset=call.query.number("offset"),
    )
    return json_response(results)


def _searched_namespace(call: Call) -> str:
    """Return the namespace of the query: "" for all, or "/" for the names without one."""
    namespace = call.query.one("namespace")
    if namespace in ("", "*"):
        return ""
    return namespace if namespace == "/" else validate_namespace(namespace.removeprefix("/"))


class PastInstances(msgspec.Struct, frozen=True):
    """The instances that a service had at a past time."""

    instances: list[InstanceView]
    """The instances, in the state that they had at that time."""
    uncertain: list[str]
    """The ids of the instances for which only a later state is known."""
    failures: list[Failure]
    """The reasons why instances are unhealthy. The list is empty for a past time."""
    details: ServiceDetails
    """The service's current state and declaration, even for a past time."""


class IdentitySummary(msgspec.Struct, frozen=True):
    """A summary of an identity. The registry does not store the tokens themselves."""

    name: str
    may: str
    """The grants as an English phrase."""
    grants: dict[str, Any]
    tokens: int
    ends_in_ms: int
    instances: int
    is_expired: bool
    valid_tokens: list[TokenView]


class IdentitiesResponse(msgspec.Struct, frozen=True):
    """All identities and their grants."""

    identities: list[IdentitySummary]
    is_current: bool
    """False if the node has no quorum, so that recent changes may be missing."""


class AuditResponse(msgspec.Struct, frozen=True):
    """The latest entries in this node's audit log, newest first."""

    lines: list[dict[str, Any]]


@cache
def _files(folder: str) -> dict[str, bytes]:
    """Return the contents of the HTML, CSS and JavaScript files in a folder, keyed by name."""
    return {
        file.name: file.read_bytes()
        for file in (Path(__file__).parent / folder).iterdir()
        if file.name.rpartition(".")[2] in _TYPES
    }


@cache
def _packed_library(name: str) -> bytes:
    """Return a bundled third-party library, compressed with gzip."""
    return gzip.compress(_files("console/vendor")[name], compresslevel=6)


@cache
def _index_page() -> bytes:
    """Return the console's page, with a preload link for each of its modules.

    Otherwise, a browser learns of a module only from the one that imports it, and each level of
    imports costs a round trip.
    """
    files = _files("console")
    modules = sorted(name for name in files if name.endswith(".js"))
    links = "".join(f'<link rel="modulepreload" href="console/{name}">' for name in modules)
    return files["index.html"].replace(b"</head>", f"{links}</head>".encode())


async def page(call: Call) -> Response:
    return await file_response(call.request, call.file)


async def file_response(request: Request, name: str) -> BufferedResponse:
    """Return a file of the console, or its page if ``name`` is empty."""
    name = name or "index.html"
    if name in _files("console"):
        content = _index_page() if name == "index.html" else _files("console")[name]
        headers = _HEADERS
    elif name in _files("console/vendor"):
        content = _files("console/vendor")[name]
        headers = _LIBRARY_HEADERS
        if "gzip" in request.headers.get("accept-encoding", ""):
            content = await asyncio.to_thread(_packed_library, name)
            headers = headers | {"content-encoding": "gzip"}
    else:
        raise UnknownRoute(f"The console has no file named {name[:80]!r}. Reload the page.")

    content_type = f"{_TYPES[name.rpartition('.')[2]]}; charset=utf-8".encode()
    return BufferedResponse.of(content, 200, content_type, encode_headers(headers))


async def console_file(call: Call) -> Response:
    return await page(call)


async def overview(call: Call) -> Response:
    """Return the cluster members and one page of the services."""
    query = conditions_of(call, "any")
    limit = call.query.number("limit", 50)
    name = call.query.one("name").strip()
    order = call.query.choice("order", ORDERS, "health")
    is_unfiltered = query == Query(health="any")
    filters = None if is_unfiltered else query
    offset = call.query.number("offset")

    diagnostics = call.features.diagnostics
    report = await diagnostics.overview(limit, name, filters, offset, order, _namespace(call))
    if limit:  # A namespace may have keys, but no service.
        of_keys = [namespace or "/" async for namespace in call.features.keys.namespaces()]
        namespaces = sorted({*report.namespaces, *of_keys})[:NAMESPACES_MAX]
        report = msgspec.structs.replace(report, namespaces=namespaces)
    return json_response(report)


async def programs(call: Call) -> Response:
    """List the declared workers and jobs, or describe the one that ``name`` selects."""
    name = call.query.one("name")
    if name:
        return json_response(await call.features.applications.programs(call.service_of(name)))
    return json_response(await call.features.applications.programs(namespace=_namespace(call)))


async def applications(call: Call) -> Response:
    return json_response(await call.features.applications.listed(_namespace(call)))


async def history(call: Call) -> Response:
    """List the changes to instances and splits, newest first."""
    query = call.query
    service = query.one("service")
    request = Inspect(
        "history",
        service=call.service_of(service) if service else "",
        id=query.one("id"),
        time_ms=_time_parameter(call, "since", default_ms=0),
        before=query.number("before"),
        limit=query.number("limit", 20),
        namespace=_namespace(call),
    )
    parts = query.one("in_service").lower(), query.one("in_id").lower()
    return json_response(await call.features.diagnostics.history(request, *parts))


async def service_at(call: Call) -> Response:
    """Return the ``PastInstances`` of a service, at the time ``at`` or else now."""
    at_ms = _time_parameter(call, "at", default_ms=NOW_MS)
    query = conditions_of(call, "resolvable")
    past = await call.features.diagnostics.service_at(call.service, at_ms)
    rows = await select_in_slices(map(pack, past.records), query, past.rule)
    views = (msgspec.json.encode(instance_view(unpack(row))) for row in rows)

    failures: list[Failure] = []
    if at_ms == NOW_MS:
        failures = [failure async for failure in failures_of(call.reads.catalog, call.service)]

    uncertain = msgspec.json.encode(past.uncertain)
    details = msgspec.json.encode(await call.features.diagnostics.details(call.service))

    # The instances and the failures may be many, so ``json_array`` encodes them in slices, between
    # a given prefix and suffix. The result is:
    # {"instances":[...],"uncertain":...,"details":...,"failures":[...]}
    middle = b'],"uncertain":%b,"details":%b,"failures":[' % (uncertain, details)
    chunks = [
        *await json_array(views, b'{"instances":[', middle),
        *await json_array(map(msgspec.json.encode, failures), b"", b"]}"),
    ]
    return response_of(chunks, b"application/json", [])


async def releases(call: Call) -> Response:
    return json_response(await call.features.diagnostics.releases(call.service))


def _time_parameter(call: Call, name: str, default_ms: int) -> int:
    """Return a query parameter as Unix time in milliseconds."""
    text = call.query.one(name)
    return parse_time(name, text, datetime.now(UTC)) if text else default_ms


def _namespace(call: Call) -> str:
    return call.query.one("namespace").lower()


def _limit(call: Call) -> int:
    return min(call.query.number("limit", LISTED_MAX), LISTED_MAX)


async def cluster(call: Call) -> Response:
    offset = call.query.number("offset")
    return json_response(await call.features.diagnostics.cluster(offset, _limit(call)))


async def consensus(call: Call) -> Response:
    return json_response(await call.features.diagnostics.consensus())


async def graph(call: Call) -> Response:
    return json_response(await call.features.diagnostics.dependencies.graph(_namespace(call)))


async def traffic(call: Call) -> Response:
    return json_response(await call.features.diagnostics.traffic(_namespace(call)))


async def service_traffic(call: Call) -> Response:
    return json_response(await call.features.diagnostics.service_traffic(call.service))


async def calls(call: Call) -> Response:
    return json_response(await call.features.diagnostics.dependencies.calls(call.service))


async def identities(call: Call) -> Response:
    listing = await call.features.identities.listing()
    summaries = [
        IdentitySummary(
            identity.name,
            grants_text(identity.grants),
            msgspec.structs.asdict(identity.grants),
            identity.tokens,
            identity.ends_in_ms,
            identity.instances,
            identity.is_expired,
            tokens,
        )
        for identity, tokens in listing.identities
    ]
    return json_response(IdentitiesResponse(summaries, listing.is_current))


async def audit(call: Call) -> Response:
    """Return one page of the audit log, newest entry first."""
    require_request(AUDIT, "read the audit log")
    offset = call.query.number("offset")
    limit = _limit(call)
    if offset > AUDIT_OFFSET_MAX:
        raise Invalid(
            f"The offset must be at most {AUDIT_OFFSET_MAX}. Run 'waypost audit' to read older "
            "entries.",
            field="offset",
        )

    if not call.registry.status().data_dir:  # The audit log is only kept on disk.
        return json_response(AuditResponse([]))

    chunks = call.features.identities.audit(_AUDIT_PERIOD_MS, newest_first=True)
    lines = chain.from_iterable(chunk.splitlines() for chunk in chunks)
    views = await asyncio.to_thread(list[bytes], islice(lines, offset, offset + limit))
    return response_of(await json_array(views, b'{"lines":[', b"]}"), b"application/json", [])
