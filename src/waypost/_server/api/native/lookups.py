"""Handle the native requests that read the registry once, without opening a watch."""

from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._protocol.native import wire
from waypost._protocol.routing.readiness import decode_ready
from waypost._server.api.native.inspection import checked_of, inspect
from waypost._server.api.native.requester import Requester, within_limits
from waypost._server.features.traffic.rollouts.readiness import readiness_of
from waypost.model import validate_query, validate_service

_TAG_BYTES: Final = 64
"""The approximate memory that a decoded tag uses in addition to its text."""
_LISTED_AT_ONCE: Final = 2_000
"""The largest instance count for which the service list is built synchronously.

If the catalog has more instances, the list is built in a task that periodically yields to the event
loop, so that other requests are not delayed.
"""


def resolve(requester: Requester, frame_id: int, request: wire.Resolve) -> None:
    """Respond with the instances of a service, without a task if that is possible."""
    service = validate_service(request.service)
    if service != request.service:
        request = replace(request, service=service)
    if not request.query.is_plain:
        validate_query(request.query)

    reads = requester.reads_across_sites
    is_behind = request.min_revision and request.min_revision > reads.revision
    needs_no_wait = request.consistency == "default" and not is_behind
    encoded = reads.resolve_encoded(request) if needs_no_wait else None
    if encoded is not None:
        requester.connection.send(wire.RESOLVED, frame_id, encoded)
        return

    # This lookup raises Denied if the client lacks access, before a task is started.
    reads.catalog.service(service)
    size = len(wire.encode(request)) + _TAG_BYTES * len(request.query.tags)
    task = requester.respond_later(
        frame_id, wire.RESOLVED, lambda: _resolve_later(requester, request), size=size
    )
    if needs_no_wait:
        # The task only has to build the response, which may be large. Have the connection hold
        # back its later requests until that response has been sent.
        requester.connection.wait_for(task)


async def _resolve_later(requester: Requester, request: wire.Resolve) -> object:
    # The last field has the rows, which are already encoded. ``Raw`` inserts them as they are.
    *other_fields, rows = await requester.reads_across_sites.resolve(request)
    return *other_fields, list(map(msgspec.Raw, rows))


def list_services(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with a summary of every service. The body may contain a revision to wait for."""
    min_revision = wire.decode_number(body) if body else 0
    reads = requester.reads
    is_large = reads.catalog.services.instance_count > _LISTED_AT_ONCE
    if is_large or min_revision > reads.revision:
        requester.respond_later(
            frame_id, wire.SERVICES, lambda: requester.reads.list_from(min_revision)
        )
    else:
        requester.connection.send(wire.SERVICES, frame_id, wire.encode(reads.services()))


def list_checks(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with the health checks of a service."""
    service = validate_service(wire.decode_text(body))
    requester.require(wire.CHECKS, "list the checks of", service)
    requester.respond_later(frame_id, wire.CHECKED, lambda: checked_of(requester.reads, service))


def diagnose(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with the diagnostic data that an INSPECT request selects."""
    request = within_limits(wire.decode_inspect(body))
    features = requester.features
    requester.respond_later(
        frame_id, wire.PIECE, lambda: inspect(request, features, requester.reads)
    )


def readiness(requester: Requester, frame_id: int, body: bytes) -> None:
    """Tell the client whether an instance is healthy and its version is accepted."""
    request = within_limits(decode_ready(body))
    requester.respond_later(frame_id, wire.PIECE, lambda: readiness_of(requester.node, request))
