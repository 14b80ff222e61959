"""The handlers for instances, services, health checks and the node."""

import asyncio
from collections.abc import Mapping
from typing import Final

import msgspec

from waypost._base.protocol.json_views import instance_view
from waypost._base.protocol.native.commands import PutCheck
from waypost._base.protocol.native.programs import not_a_service
from waypost._base.protocol.native.provider_wire import Drained
from waypost._base.protocol.native.wire import Consistency, Resolve
from waypost._base.protocol.routing.fallbacks import NO_FALLBACK
from waypost._server.api.http_server.app import Response, compacted, response_of
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.api.http_server.validation import read_number
from waypost._server.api.rest.bodies import (
    Alive,
    Batch,
    BatchItem,
    BatchReport,
    BatchResult,
    DeregisterItem,
    Done,
    DrainOrder,
    DrainReport,
    HealthReport,
    OperatorDrain,
    Ready,
    Registered,
    RegisterItem,
    Registration,
    Renewed,
    RenewItem,
    ServicesResponse,
    ServiceView,
    SetHealthItem,
    check_incarnation,
)
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.check_bodies import CheckBody, CheckReport, ChecksResponse, check_view
from waypost._server.api.rest.errors import NotReady, problem_of
from waypost._server.api.rest.metrics import CONTENT_TYPE, exposition
from waypost._server.api.rest.streams import BackupStream, EventStream
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.auth.principals import PRINCIPAL, require
from waypost._server.registry.metrics import metric
from waypost._server.registry.namespaces import full_name, is_listed
from waypost._server.registry.operations.registrations import validate_incarnation
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.shared import Version
from waypost._server.registry.views.filtered import grants_revision
from waypost._server.registry.views.pull_watch import follow
from waypost._server.runtime.chunking import cooperatively, in_slices, is_large, json_array, pause
from waypost._server.runtime.scheduler import ACCOUNT
from waypost.errors import UnknownCheck, UnknownService, WaypostError, with_cause
from waypost.model import (
    HEALTHS,
    HealthFilter,
    Query,
    Revision,
    Source,
    is_resolvable,
    validate_query,
)

_JSON: Final = [(b"content-type", b"application/json")]
_encode = msgspec.json.Encoder().encode
HEALTH_FILTERS: Final[tuple[HealthFilter, ...]] = ("resolvable", "any", *HEALTHS)
CONSISTENCIES: Final[tuple[Consistency, ...]] = ("default", "linearizable")

# The number of batch items and their checks to propose in one step, which takes about 5 ms.
_STARTED_AT_ONCE: Final = 100


# Writes


async def register(call: Call, body: Registration) -> Response:
    instance = body.instance(call.name, call.id)
    done = await call.registry.register(
        instance,
        ttl_ms=body.ttl_ms,
        sender=call.sender,
        health=body.health,
        why=body.why,
        checks=call.checks_of(body),
    )

    # A new address is tested in the background. A later request receives any warning.
    tests = call.state.address_tests
    if done.has_new_address:
        tests.add(done.instance, lambda: call.sender, ACCOUNT.get())
        warnings: tuple[str, ...] = ()
    else:
        warnings = tests.take_warnings(done.instance.service, call.id)

    response = Registered(done.revision, done.incarnation, body.ttl, warnings)
    return json_response(response, 201 if done.is_new else 200)


async def renew(call: Call) -> Response:
    incarnation = incarnation_of(call) if call.request.query_string else 0
    revision = await call.registry.renew(call.service, call.id, incarnation, call.sender)
    warnings = call.state.address_tests.take_warnings(call.service, call.id)
    return json_response(Renewed(revision, warnings))


async def set_health(call: Call, body: HealthReport) -> Response:
    body.check()
    revision = await call.registry.set_health(
        call.service, call.id, body.health, body.why, body.incarnation
    )
    return json_response(Done(revision))


async def drain_to_stop(call: Call, body: DrainOrder) -> Response:
    """Let a stopping provider drain its own instance, and wait for the service's watchers."""
    check_incarnation(body.incarnation)
    drained = await call.registry.drain(call.service, call.id, body.deadline_ms, body.incarnation)
    return _drain_report(drained)


async def drain(call: Call, body: OperatorDrain) -> Response:
    """Take an instance out of service until an operator undoes the drain."""
    key = call.service, call.id
    return _drain_report(await call.features.overrides.drain(key, body.why, body.deadline_ms))


async def preview_drain(call: Call) -> Response:
    record = call.reads.catalog.find(call.service, call.id)
    if record is None or not is_resolvable(record):
        return json_response(NO_FALLBACK)
    return json_response(await call.features.overrides.fallback_without((call.service, call.id)))


def _drain_report(drained: Drained) -> Response:
    report = DrainReport(
        revision=drained.revision,
        watchers=drained.watchers,
        unseen=drained.unseen,
        unreached=list(drained.unreached),
        connections=drained.connections,
        warning=drained.warning or "",
    )
    return json_response(report)


async def deregister(call: Call) -> Response:
    revision = await call.registry.deregister(call.service, call.id, incarnation_of(call))
    return json_response(Done(revision))


async def batch(call: Call, body: Batch) -> Response:
    """Apply a batch of changes.

    The items are proposed in order. Those that start in the same event loop iteration usually
    share one log entry.
    """
    await in_slices(body.check())  # Validate every item before any is applied.

    tasks = list[asyncio.Task[BatchResult]]()
    started = 0
    async with asyncio.TaskGroup() as group:
        for item in body.items:
            if started >= _STARTED_AT_ONCE:
                started = 0
                # Run the new tasks, and then wait if they have used up the time for clients.
                await asyncio.sleep(0)
                await pause()
            tasks.append(group.create_task(_result(call, item)))
            started += 1
            if isinstance(item, RegisterItem) and item.checks:
                started += len(item.checks)

    results = [task.result() for task in tasks]
    revisions = [result.revision for result in results if isinstance(result.revision, int)]
    revision = max(revisions, default=0)
    return json_response(BatchReport(revision or call.reads.revision, results))


async def _perform(call: Call, item: BatchItem) -> BatchResult:
    registry = call.registry
    service = call.service_of(item.service)

    match item:
        case RegisterItem():
            instance = item.instance(full_name(item.service, call.request.namespace), item.id)
            done = await registry.register(
                instance,
                ttl_ms=item.ttl_ms,
                sender=call.sender,
                health=item.health,
                why=item.why,
                checks=call.checks_of(item),
            )
            return BatchResult(200, done.revision, done.incarnation)
        case RenewItem():
            revision = await registry.renew(service, item.id, item.incarnation, call.sender)
        case DeregisterItem():
            revision = await registry.deregister(service, item.id, item.incarnation)
        case SetHealthItem():
            revision = await registry.set_health(
                service, item.id, item.health, item.why, item.incarnation
            )

    return BatchResult(200, revision)


async def _result(call: Call, item: BatchItem) -> BatchResult:
    """Apply one item of a batch, and return an error as the item's result."""
    try:
        return await _perform(call, item)
    except WaypostError as error:
        problem = problem_of(error)
        return BatchResult(problem.status, error=problem)


def incarnation_of(call: Call) -> int:
    """Return the ``incarnation`` query parameter, or 0 to match any incarnation."""
    incarnation = call.query.number("incarnation")
    check_incarnation(incarnation)
    return incarnation


# Reads


async def list_services(call: Call) -> Response:
    listed = await call.reads.at_site(call.query.one("site")).list_from()
    views = [
        ServiceView(
            summary.shown_service,
            summary.instances,
            summary.pickable,
            summary.revision,
            summary.since_ms,
        )
        async for summary in cooperatively(listed.services)
        if is_listed(summary.service, call.request.namespace)
    ]
    return json_response(ServicesResponse(listed.revision, listed.age_ms, listed.source, views))


async def resolve(call: Call) -> Response:
    """Return the instances of a service that match all filters in the query."""
    query = call.query
    conditions = conditions_of(call, "resolvable")
    site = query.one("site")
    reads = call.reads.at_site(site) if site else call.reads.across_sites()
    consistency: Consistency = query.choice("consistency", CONSISTENCIES, "default")
    max_stale_ms = query.duration_ms("max_stale", -1)  # -1 means that the client sets no limit.
    resolved = await reads.resolve(Resolve(call.service, conditions, consistency, max_stale_ms))

    if not resolved.known or reads.catalog.service(call.service) is None:
        raise _unknown_service(call)

    shown = (await reads.summarize(call.service)).shown_service
    parts, tag = await _encoded_instances(call, resolved.rows)
    headers = [(b"etag", tag.encode())]
    if has_current(call.request.headers, tag):
        return BufferedResponse(304, headers, b"")

    # The instances are already encoded, in several parts. Without them, the envelope ends in
    # ``"instances":}``, so insert the parts before its closing brace.
    envelope = service_response(shown, resolved.revision, resolved.age_ms, resolved.source, b"")
    head = envelope.removesuffix(b"}")
    return response_of(compacted([head, *parts, b"}"]), b"application/json", headers)


def _unknown_service(call: Call) -> UnknownService:
    """Return the error for a name without instances, which may be that of a worker or a job."""
    kind = call.registry.node.catalog.declarations.program_kind(call.service)
    if kind and call.reads.catalog.shows(call.service):
        return UnknownService(not_a_service(call.service, kind))
    return UnknownService(
        f"The service {call.service!r} has no registered instances. Check the name, or "
        "register an instance."
    )


_PartsAndEtag = tuple[list[bytes], str]


def _encode_instance(row: Row) -> bytes:
    return _encode(instance_view(unpack(row)))


async def _encoded_instances(call: Call, rows: list[Row]) -> _PartsAndEtag:
    """Encode the catalog's rows as a JSON array of instances. A large array is cached."""

    async def build() -> tuple[_PartsAndEtag, int]:
        """Return the value for the cache, and its size in bytes."""
        cache = encodings()
        instances = (cache.call(_encode_instance, row) for row in rows)
        parts = compacted(await json_array(instances))
        size = sum(map(len, parts))
        return (parts, etag(parts)), size

    if not is_large(rows):
        encoded, _size = await build()
        return encoded

    # The key is a hash of the rows, so the value is valid for any query, site and principal. It
    # never becomes outdated, so its version is constant.
    key = call.service, len(rows), hash(tuple(rows))
    return await call.state.responses.get(key, lambda: Version(0), build, call.service)


def service_response(
    service: str, revision: Revision, age_ms: int, source: Source, instances: bytes
) -> bytes:
    """Encode a ``ServiceResponse`` whose instances are already encoded."""
    return b'{"service":%b,"revision":%d,"age_ms":%d,"source":"%b","instances":%b}' % (
        _encode(service),
        revision,
        age_ms,
        source.encode(),
        instances,
    )


def etag(instances: list[bytes]) -> str:
    """Return a weak ETag that depends only on the encoded instances, not on the revision.

    Python's hash differs between processes. A client that switches to another node therefore
    receives one full response instead of a 304, which is harmless.
    """
    unsigned_hash = hash(tuple(instances)) & 0xFFFF_FFFF_FFFF_FFFF
    return f'W/"{unsigned_hash:016x}"'


def has_current(headers: Mapping[str, str], tag: str) -> bool:
    """Return True if the request's ``If-None-Match`` header matches ``tag``.

    The header may list several weak or strong tags (RFC 9110, section 13.1.2), and scripts often
    omit the quotes. Searching for the tag's hex digits handles all of these cases, and also matches
    tags that a proxy has rewritten, such as ``"DIGITS-gzip"``.
    """
    value = headers.get("if-none-match")
    if value is None:
        return False

    digits = tag[3:-1]  # The tag is W/"DIGITS".
    return digits in value or "*" in value.replace(",", " ").split()


async def watch(call: Call) -> EventStream:
    """Stream a snapshot, or the changes that a resuming client has missed, and all later ones."""
    services = frozenset(map(call.service_of, call.query.all("service")))
    resumed = call.request.headers.get("last-event-id")
    if resumed is None:
        since = call.query.number("since")
    else:
        since = read_number("Last-Event-ID", resumed)

    streams = call.state.streams
    streams.admit()

    # To watch several services, open one watch on all services and filter its events. Separate
    # watches would each be at a different revision, so the client would have no single event id to
    # resume from.
    only_service = next(iter(services)) if len(services) == 1 else ""
    principal = PRINCIPAL.get()
    # New grants can show or hide services that have not changed, which only a snapshot conveys.
    has_new_grants = since < grants_revision(call.registry.node.catalog, principal)
    resume_at = 0 if has_new_grants and not only_service else since
    items = follow(call.reads.across_sites(), principal, only_service, resume_at, services)
    first = await anext(items)  # An error is raised here, before the response has started.
    filter_by = frozenset[str]() if only_service else services  # An empty set filters nothing.
    return EventStream(
        streams, items, first, filter_by, client_revision=since, node_revision=call.reads.revision
    )


# Node


async def status(call: Call) -> Response:
    return json_response(call.registry.status())


async def snapshot(call: Call) -> BackupStream:
    backups = call.registry.backups
    backups.admit()
    consistency: Consistency = call.query.choice("consistency", CONSISTENCIES, "default")
    revision, chunks = await call.registry.admin.backup(consistency)
    return BackupStream(backups, revision, chunks)


async def healthz(call: Call) -> Response:  # noqa: ARG001
    return json_response(Alive())


async def readyz(call: Call) -> Response:
    """Report whether the node has a leader and a working disk, and has caught up."""
    is_ready, why = call.registry.node.is_ready()
    if not is_ready:
        raise NotReady(with_cause("The node is not ready", why))
    return json_response(Ready())


async def metrics(call: Call) -> Response:
    own = (*call.state.metrics.metrics(), metric("waypost_http_streams", call.state.streams.open))
    of_services = await call.features.diagnostics.service_metrics()
    text = await exposition([*call.registry.metrics.collect(), *of_services, *own])
    return BufferedResponse.of(text, 200, CONTENT_TYPE.encode())


async def openapi(call: Call) -> Response:
    return BufferedResponse(200, _JSON, await asyncio.to_thread(call.state.openapi))


def conditions_of(call: Call, health: HealthFilter) -> Query:
    """Parse the instance filters in the query, using ``health`` as the default health filter."""
    query = call.query
    conditions = Query(
        health=query.choice("health", HEALTH_FILTERS, health),
        tags=tuple(query.all("tag")),
        zone=query.one("zone"),
        version=query.one("version"),
        meta=query.pairs("meta."),
    )
    validate_query(conditions)
    return conditions


def json_response(response: msgspec.Struct, status: int = 200) -> Response:
    return BufferedResponse(status, _JSON, _encode(response))


# Health checks


async def put_check(call: Call, body: CheckBody) -> Response:
    """Add or replace a health check on an instance. The operation is idempotent."""
    _validate_incarnation(call)
    (check,) = call.features.checks.checks_from(call.sender, (body.check(call.check),))
    # Authorize the write first, because the lookup would advise a grant that does not help.
    require(PutCheck(call.service, call.id, "", check))
    known = call.reads.catalog.checks.own((call.service, call.id))
    exists = any(state.check.id == check.id for state in known)
    status = "" if exists else body.status  # Only a new check takes the initial status.
    revision = await call.features.checks.put(call.service, call.id, check, status=status)
    return json_response(Done(revision))


async def drop_check(call: Call) -> Response:
    _validate_incarnation(call)
    return json_response(Done(await call.features.checks.drop(call.service, call.id, call.check)))


async def report_check(call: Call, body: CheckReport) -> Response:
    _validate_incarnation(call)
    revision = await call.features.checks.report(
        call.service, call.id, call.check, body.status, body.output
    )
    return json_response(Done(revision))


async def list_checks(call: Call) -> Response:
    call.reads.record(call.service, call.id)  # This raises an error if the instance is unknown.
    states = call.reads.catalog.checks.own((call.service, call.id))
    response = ChecksResponse(revision=call.reads.revision, checks=list(map(check_view, states)))
    return json_response(response)


async def show_check(call: Call) -> Response:
    call.reads.record(call.service, call.id)  # This raises an error if the instance is unknown.
    for state in call.reads.catalog.checks.own((call.service, call.id)):
        if state.check.id == call.check:
            return json_response(check_view(state))
    raise UnknownCheck(
        f"The instance {call.service}/{call.id} has no check {call.check!r}. The check was "
        "removed or never added."
    )


def _validate_incarnation(call: Call) -> None:
    """Reject the request if it specifies an outdated incarnation of the instance."""
    validate_incarnation(call.reads.catalog, call.service, call.id, incarnation_of(call))
