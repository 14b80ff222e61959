"""Turn the attempts that a gateway reports by address into traffic reports.

An *attempt* is one request to one instance. A *call* is a client's request as a whole, which has
several attempts if it is retried. Its last attempt decides whether the call has failed.
"""

from typing import Final

from waypost._protocol.reports.attempts import Attempt, AttemptReport, ReportReceipt
from waypost._protocol.reports.statuses import CANCELED, FAILURES, STATUSES, status_of_http
from waypost._protocol.reports.tally import Tally
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._server.features.traffic.addresses import AddressIndexes, ServiceAddresses
from waypost._server.features.traffic.reports import Traffic, require_report
from waypost._server.registry.auth.principals import PRINCIPAL, identity_name
from waypost._server.registry.namespaces import service_in
from waypost._server.runtime.chunking import cooperatively, in_slices
from waypost.errors import Denied, Invalid
from waypost.model import ServiceName

_CLIENT_LEFT: Final = 499
"""The status that nginx and Traefik log if the client has closed its connection."""


class AttemptReports:
    """Receives the reports of the HTTP API and of ``waypost report``."""

    def __init__(self, traffic: Traffic, addresses: AddressIndexes) -> None:
        self._traffic = traffic
        self._addresses = addresses

    async def accept(self, report: AttemptReport, namespace: str = "") -> ReportReceipt:
        """Record the current principal's report, in time slices.

        ``namespace`` is the default namespace of the names in the report.

        Raises:
            Invalid: A service name or a status is malformed.
            Denied: The principal may not report on one of the services. The others were recorded.
            Overloaded: The principal's tenant sends too many reports.
        """
        by_service: dict[ServiceName, list[tuple[Attempt, str]]] = {}
        async for attempt in cooperatively(report.attempts):
            item = attempt, _status_of(attempt)
            by_service.setdefault(service_in(attempt.service, namespace), []).append(item)

        principal = PRINCIPAL.get()
        tally = Tally()
        unknown = dict[ServiceName, list[str]]()
        denial = None
        async for service, attempts in cooperatively(by_service.items()):
            # Check the permission first, because the receipt reveals the service's addresses.
            try:
                require_report(principal, report.source, service)
            except Denied as error:
                denial = error
                continue
            index = await in_slices(self._addresses.of(service))
            missing = set[str]()
            async for attempt, status in cooperatively(attempts):
                is_known = _count(tally, service, index, attempt, status, report.period_ms)
                if not is_known:
                    missing.add(attempt.address)
            if missing:
                unknown[service] = sorted(missing)

        consumer = identity_name(principal) or report.consumer
        parts = tally.take_reports(report.source, consumer, report.period_ms)
        async for part in cooperatively(parts):
            part.is_partial = report.is_partial
            self._traffic.accept(principal, part)

        if denial is not None:
            raise denial
        return ReportReceipt(self._traffic.interval_ms, unknown)


def _count(
    tally: Tally,
    service: ServiceName,
    index: ServiceAddresses,
    attempt: Attempt,
    status: str,
    period_ms: int,
) -> bool:
    """Count an attempt, and the call that it ends. Return False if its address is unknown."""
    count = attempt.count
    latency_ms = attempt.latency_ms
    if not attempt.address:
        tally.calls[service, "no_instance"] += count
        return True

    if (instance := index.find(attempt.address, period_ms)) is not None:
        latency_ns = None if latency_ms is None else round(latency_ms * 1e6)
        tally.add(service, *instance, status, latency_ns, count)

    # A client that cancels quickly has lost interest, so its call has not failed.
    is_impatient = status == CANCELED and latency_ms is not None and latency_ms < PATIENCE_S * 1000
    # A gateway may also have upstreams that are not services, and those raise no alerts.
    is_service = len(index) > 0
    if is_service and not (attempt.is_retried or is_impatient):
        tally.calls[service, "failed" if status in FAILURES else "answered"] += count
    return instance is not None


def _status_of(attempt: Attempt) -> str:
    """Return an attempt's label in ``STATUSES``, ``REDIRECT``, or "" for a success."""
    status = attempt.status
    # Access logs often have the HTTP status as a string, such as "503".
    if isinstance(status, str) and len(status) == 3 and status.isdecimal() and status[0] != "0":
        status = int(status)
    if isinstance(status, int):
        return CANCELED if status == _CLIENT_LEFT else status_of_http(status)

    if status != "OK" and status not in STATUSES:
        raise Invalid(
            f"The status {status[:40]!r} is unknown. Send an HTTP status, a gRPC code such as "
            "'OK', or 'connect', 'reset', 'timeout', 'canceled', 'exception' or 'unknown'.",
            field="status",
        )
    return "" if status == "OK" else status
