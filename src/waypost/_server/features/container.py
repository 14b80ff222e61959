"""The features of one node, as the APIs receive them."""

import msgspec

from waypost._server.features.access.console_logins import Logins
from waypost._server.features.access.identities import IdentityOperations
from waypost._server.features.access.workload_logins import WorkloadLogins
from waypost._server.features.agents.sessions import AgentOperations
from waypost._server.features.applications.operations import ApplicationOperations
from waypost._server.features.applications.standings import Standings
from waypost._server.features.apply.operations import ApplyOperations
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.diagnostics.node_reports import NodeReports
from waypost._server.features.diagnostics.operations import Diagnostics
from waypost._server.features.keys.lock_sessions import LockSessionOperations
from waypost._server.features.keys.locks import LockOperations
from waypost._server.features.keys.operations import KeyOperations
from waypost._server.features.mtls.protection import ServiceProtection
from waypost._server.features.overrides import OverrideOperations
from waypost._server.features.rollouts.operations import RolloutOperations
from waypost._server.features.rollouts.routing import RoutingOperations
from waypost._server.features.traffic.gateway_reports import AddressIndexes, AttemptReports
from waypost._server.features.traffic.load_rounds import LoadRounds
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.operations.node_registry import NodeRegistry


class Features(msgspec.Struct, frozen=True, kw_only=True):
    """The registry and the features on top of it. ``wiring.build_features`` creates it."""

    registry: NodeRegistry
    # The server's settings, for a bundle. Their type belongs to a higher layer.
    config: msgspec.Struct | None

    checks: CheckOperations
    check_runner: CheckRunner
    agents: AgentOperations
    reachability: Reachability
    standings: Standings

    identities: IdentityOperations
    apply: ApplyOperations
    protection: ServiceProtection
    logins: Logins
    workload_logins: WorkloadLogins

    routing: RoutingOperations
    rollouts: RolloutOperations
    traffic: Traffic
    addresses: AddressIndexes
    attempts: AttemptReports
    load_rounds: LoadRounds

    diagnostics: Diagnostics
    reports: NodeReports
    applications: ApplicationOperations
    keys: KeyOperations
    lock_sessions: LockSessionOperations
    locks: LockOperations
    overrides: OverrideOperations
