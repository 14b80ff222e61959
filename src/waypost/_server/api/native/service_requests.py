"""Handle the native requests that act on a service or report on its calls."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.access.mutual_tls import (
    MESSAGE_BYTES_MAX,
    decode_inbound_report,
    decode_protection_request,
    decode_sign_request,
    validate_callers,
)
from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Deregister
from waypost._base.protocol.reports.attempts import ATTEMPT_REPORT_BYTES_MAX, decode_attempt_report
from waypost._base.protocol.reports.traffic import REPORT_BYTES_MAX, decode_report
from waypost._base.protocol.routing.rollouts import decode_rollout
from waypost._server.api.native.requester import Requester, Work, within_limits
from waypost._server.api.native.session import ConnectionSession
from waypost._server.api.native.watches import NativeWatches
from waypost._server.features.mtls.service_certificates import name_and_stamp, sign
from waypost.errors import Invalid
from waypost.model import validate_instance_id, validate_service
from waypost.model._limits import DRAIN_MS_MAX

# The approximate memory of a decoded report of attempts, per byte of its frame.
_ATTEMPTS_FACTOR: Final = 4


def drain(requester: Requester, frame_id: int, body: bytes) -> None:
    """Stop new calls to an instance, and respond when its watchers confirm or time runs out."""
    request = provider_wire.decode_drain(body)
    service = validate_service(request.service)
    validate_fields(Deregister(service, request.id, request.incarnation))
    validate_instance_id(request.id)
    requester.require(wire.DRAIN, "drain", service)
    if not 0 <= request.deadline_ms <= DRAIN_MS_MAX:
        raise Invalid(
            f"The deadline is {request.deadline_ms} ms, but must be between 0 and "
            f"{DRAIN_MS_MAX} ms.",
            field="deadline",
        )

    work: Work
    if request.why is None:  # Only an operator's drain has a reason.
        work = partial(
            requester.features.registry.drain,
            service,
            request.id,
            request.deadline_ms,
            request.incarnation,
            is_stopping=request.is_stopping,
        )
    else:
        key = (service, request.id)
        work = partial(requester.features.overrides.drain, key, request.why, request.deadline_ms)
    requester.respond_later(frame_id, wire.DRAINED, work)


def verify(requester: Requester, frame_id: int, body: bytes, session: ConnectionSession) -> None:
    """Test whether the address of an instance can be reached."""
    request = within_limits(provider_wire.decode_verify(body))
    service = validate_service(request.service)
    requester.require(wire.VERIFY, "test the reachability of", service)

    instance = requester.reads.record(service, request.id).instance
    reachability = requester.features.reachability
    account = session.account
    reachability.require_room(account)  # Reject too many tests before starting a task.

    key = (service, request.id)
    test = partial(
        reachability.test_instance, key, instance.host, instance.port, requester.address, account
    )
    requester.respond_later(frame_id, wire.VERIFIED, test)


def control_rollout(requester: Requester, frame_id: int, body: bytes) -> None:
    """Start, change or describe the rollout of a service's new version."""
    request = within_limits(decode_rollout(body))
    rollouts = requester.features.rollouts
    requester.respond_later(
        frame_id, wire.PIECE, lambda: rollouts.handle(request, requester.address)
    )


# Reports


def report_load(requester: Requester, frame_id: int, body: bytes) -> None:
    """Record a registered instance's load, and respond with the interval between reports."""
    load = provider_wire.decode_load(body)
    service = validate_service(load.service)
    rounds = requester.features.load_rounds
    requester.require(wire.LOAD, "report the load of", service)

    instance_ids = requester.reads.catalog.service(service) or ()
    if load.id in instance_ids:
        rounds.report(replace(load, service=service))

    interval_ms = round(rounds.round_s * 1000)
    requester.connection.send(wire.PACE, frame_id, wire.encode(interval_ms))


def report_traffic(
    requester: Requester, frame_id: int, body: bytes, watches: NativeWatches
) -> None:
    """Record a consumer's call statistics, and respond with the interval between reports."""
    if len(body) > REPORT_BYTES_MAX:
        raise Invalid(
            f"The report has {len(body)} bytes. Send at most {REPORT_BYTES_MAX} per frame.",
            field="services",
        )

    report = decode_report(body)
    principal = requester.principal
    traffic = requester.features.traffic
    report.consumer = watches.consumer_name(principal, report.consumer)
    traffic.accept(principal, report)
    requester.connection.send(wire.PACE, frame_id, wire.encode(traffic.interval_ms))


def report_attempts(requester: Requester, frame_id: int, body: bytes) -> None:
    """Record the requests that a gateway or another program has sent to instances."""
    if len(body) > ATTEMPT_REPORT_BYTES_MAX:
        raise Invalid(
            f"The report has {len(body)} bytes. Send at most {ATTEMPT_REPORT_BYTES_MAX}.",
            field="attempts",
        )

    report = decode_attempt_report(body)
    attempts = requester.features.attempts
    size = _ATTEMPTS_FACTOR * len(body)
    requester.respond_later(frame_id, wire.PIECE, lambda: attempts.accept(report), size=size)


# Mutual TLS


def sign_certificate(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with a signed certificate for mutual TLS between services."""
    _validate_tls_request_size(body)
    principal = requester.principal
    # A new stamp revokes an identity's certificates. ``Requester.refresh_access`` compares this
    # one, and makes the client reconnect for a new certificate if it has changed.
    requester.signed_stamp = name_and_stamp(requester.node, principal)[1] if principal else None
    work = partial(sign, requester.node, within_limits(decode_sign_request(body)))
    requester.respond_later(frame_id, wire.PIECE, work, size=len(body))


def report_callers(requester: Requester, frame_id: int, body: bytes) -> None:
    """Record the callers that a provider has seen, and respond with any new admission rules."""
    _validate_tls_request_size(body)
    report = within_limits(decode_inbound_report(body))
    report = replace(report, service=validate_service(report.service))
    validate_callers(report.callers)
    requester.require(wire.ADMISSION, "serve", report.service)

    work = partial(requester.features.protection.poll, report)
    requester.respond_later(frame_id, wire.PIECE, work, size=len(body))


def protection(requester: Requester, frame_id: int, body: bytes) -> None:
    """Handle a request about whether a service enforces mutual TLS."""
    _validate_tls_request_size(body)
    request = within_limits(decode_protection_request(body))
    request = replace(request, service=validate_service(request.service))
    work = partial(requester.features.protection.handle, request)
    requester.respond_later(frame_id, wire.PIECE, work, size=len(body))


def _validate_tls_request_size(body: bytes) -> None:
    if len(body) > MESSAGE_BYTES_MAX:
        raise Invalid(
            f"The request has {len(body)} bytes. Send at most {MESSAGE_BYTES_MAX}.", field="body"
        )
