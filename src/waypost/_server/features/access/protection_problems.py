"""Find the instances whose mutual TLS differs from the registry's settings or from their file.

An *admission* lists the callers that may connect to a service. Each inbound proxy reports the
digest of the admission that it applies, and is *behind* if that is not the current one. A service
is *enforced* if its proxies must refuse all other callers.

A periodic review looks for four kinds of problem:

- The renewal of a proxy's certificate is overdue.
- A proxy has been behind for ``GRACE_NS``.
- A proxy's own file asks for enforcement, but the service has not been enforced for ``GRACE_NS``.
- A machine cannot keep its other programs away from an enforced program's own port.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from waypost._protocol.access.mutual_tls import (
    LIFETIME_S,
    OVERDUE_S,
    Admission,
    InboundReport,
    has_mutual_tls,
)
from waypost._protocol.problems import NodeProblem
from waypost._server.features.access.inbound_reports import RELAY_NS, InboundReports, Reported
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively, in_slices, list_cooperatively
from waypost._server.runtime.problems import Shows, listed, per_service
from waypost.model import InstanceId, ServiceName

GRACE_NS: Final = 60_000_000_000
"""How long a difference lasts before it is a problem, which covers a failover and an apply."""
_OVERDUE: Final = (
    "A certificate for mutual TLS of {0}. The log of 'waypost run' says why the instance cannot "
    "renew it."
)
"""``{0}`` is a service with a note, such as "orders expires in 1.5 days"."""
_UNCONFIRMED: Final = (
    "Mutual TLS for {0} is not confirmed. These instances may admit or refuse the wrong "
    "callers. Check that they run with --mtls and reach the registry, or stop them."
)
_NOT_ENFORCED: Final = (
    "Anyone can call {0}, although its file has mtls = \"enforced\". Run 'waypost apply' with that "
    "file, or change the file and restart the instances."
)
_OPEN_TO_NEIGHBORS: Final = (
    "Other programs on the same machine can bypass mutual TLS for {0}. Install nftables there, "
    'check that its file has mtls = "enforced", and deploy again.'
)

_Behind = dict[tuple[InstanceId, bytes], int]
"""The time since which an instance has been behind, by its id and the digest that it reports."""


def _overdue_note(reports: list[InboundReport]) -> str:
    """Say when the oldest certificate expires if its renewal is overdue, or else return ""."""
    age_s = max((report.certificate_age_s for report in reports), default=0)
    if age_s < OVERDUE_S:
        return ""
    return f"expires in {max(0, LIFETIME_S - age_s) / 86_400:.1f} days"


class ProtectionProblems:
    """Reviews the services that are enforced or have an inbound proxy, every few seconds."""

    def __init__(
        self,
        node: Node,
        reports: InboundReports,
        admission_of: Callable[[ServiceName], Awaitable[Admission]],
    ) -> None:
        self._node = node
        self._reports = reports
        self._admission_of = admission_of
        self._overdue: dict[ServiceName, str] = {}
        """A note on the expiry of each service's oldest certificate, if its renewal is overdue."""
        self._behind: dict[ServiceName, _Behind] = {}
        """The instances of each service that are behind."""
        self._unenforced_since_ns: dict[ServiceName, int] = {}
        """The time since which each service is not enforced, although a file expects that."""
        self._open_to_neighbors: dict[ServiceName, str] = {}
        """A note on the instances of each enforced service whose own port is unprotected."""
        self._reviewed_ns = 0
        """The time at which the latest review began."""
        self._task: asyncio.Task[None] | None = None
        node.on_tick.append(self._tick)
        node.on_stop.append(self._close)
        node.problems.add_filtered(self._problems)

    def _tick(self) -> None:
        node = self._node
        is_idle = self._task is None or self._task.done()
        if is_idle and node.clock() - self._reviewed_ns >= RELAY_NS:
            self._reviewed_ns = node.clock()
            if services := self._reports.services():
                self._task = asyncio.create_task(
                    self._review(services), context=contextvars.Context()
                )
                node.problems.watch(self._task, "review of mutual TLS")
            else:
                self._overdue = {}
                self._behind = {}
                self._unenforced_since_ns = {}
                self._open_to_neighbors = {}

    def _close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _review(self, services: set[ServiceName]) -> None:
        overdue = dict[ServiceName, str]()
        behind = dict[ServiceName, _Behind]()
        unenforced_since_ns = dict[ServiceName, int]()
        open_to_neighbors = dict[ServiceName, str]()

        async for service in cooperatively(services):
            await in_slices(self._reports.expire(service))
            instances = await list_cooperatively(self._reports.instances_of(service))
            if not instances:
                continue

            reports = [
                received.report for _, received, is_lost in instances if received and not is_lost
            ]
            if note := _overdue_note(reports):
                overdue[service] = note

            admission = await self._admission_of(service)
            if lagging := await self._find_behind(service, instances, admission):
                behind[service] = lagging

            open_ids = sorted(report.id for report in reports if report.is_open_to_neighbors)
            if open_ids and admission.is_enforced:
                open_to_neighbors[service] = f"at {listed(open_ids)}"

            # Enforcement has to wait until a rolling update has replaced the other instances.
            can_be_enforced = all(
                reported.is_lost or has_mutual_tls(reported.instance) for reported in instances
            )
            is_expected = any(report.expects_enforcement for report in reports)
            if can_be_enforced and is_expected and not admission.is_enforced:
                unenforced_since_ns[service] = self._unenforced_since_ns.get(
                    service, self._reviewed_ns
                )

        self._overdue = overdue
        self._behind = behind
        self._open_to_neighbors = open_to_neighbors
        self._unenforced_since_ns = unenforced_since_ns

    async def _find_behind(
        self, service: ServiceName, instances: list[Reported], admission: Admission
    ) -> _Behind:
        """Return the instances that are behind, keeping the times from the previous review."""
        before = self._behind.get(service, {})
        behind = _Behind()
        digest = admission.digest
        async for instance, received, _ in cooperatively(instances):
            applied_digest = received.report.known if received else b""
            # An outdated admission is harmless if neither the registry nor the proxy enforces.
            matters = admission.is_enforced or (received and received.report.enforced_at)
            if matters and applied_digest != digest:
                # The digest is part of the key, so the time starts again whenever the instance
                # applies another admission. Following a series of changes is thus no problem.
                key = (instance.id, applied_digest)
                behind[key] = before.get(key, self._reviewed_ns)
        return behind

    def _problems(self, shows: Shows, _with_private: bool) -> Iterator[NodeProblem]:
        """Yield the problems of the latest review, for the services that ``shows`` accepts."""
        notes = {service: note for service, note in self._overdue.items() if shows(service)}
        yield from per_service("CredentialEnding", "error", "mutual TLS", _OVERDUE, notes)

        if self._node.is_cut_off:
            return

        notes = {name: note for name, note in self._open_to_neighbors.items() if shows(name)}
        yield from per_service("MtlsNotEnforced", "error", "neighbors", _OPEN_TO_NEIGHBORS, notes)

        # Only the differences that began before this time are problems.
        before_ns = self._node.clock() - GRACE_NS
        notes = dict[str, str]()
        for service, behind in self._behind.items():
            ids = sorted(name for (name, _), since_ns in behind.items() if since_ns <= before_ns)
            if ids and shows(service):
                notes[service] = f"at {listed(ids)}"
        yield from per_service("MtlsUnconfirmed", "error", "", _UNCONFIRMED, notes)

        notes = {
            service: ""
            for service, since_ns in self._unenforced_since_ns.items()
            if since_ns <= before_ns and shows(service)
        }
        yield from per_service("MtlsNotEnforced", "error", "", _NOT_ENFORCED, notes)
