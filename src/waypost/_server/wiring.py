"""Construct the features of a node, and pass each of them its dependencies.

A *feature* is a part of the server that is built on the registry, such as health checks or
rollouts. See the package ``features``.
"""

from collections.abc import Callable

from waypost._probes.probe import Probes
from waypost._probes.script_probe import Scripts
from waypost._protocol.native.diagnostics import BackupSchedule
from waypost._server.config import ServerConfig
from waypost._server.features.access.configuration import ConfigurationOperations
from waypost._server.features.access.console_logins import Logins
from waypost._server.features.access.identities import IdentityOperations
from waypost._server.features.access.protection import ServiceProtection
from waypost._server.features.access.refused_logins import RefusedLogins
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.features.access.workload_logins import WorkloadLogins
from waypost._server.features.agents.sessions import AgentOperations
from waypost._server.features.applications import ApplicationOperations
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.silent_ports import ExpiredPorts, SilentPorts
from waypost._server.features.checks.takeovers import TakeoverGuard
from waypost._server.features.container import Features
from waypost._server.features.diagnostics.call_faults import CallFaults
from waypost._server.features.diagnostics.disk_space import DiskSpace
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.monitor import Monitor
from waypost._server.features.diagnostics.node_metrics import metrics_of
from waypost._server.features.diagnostics.node_reports import NodeReports
from waypost._server.features.diagnostics.operations import Diagnostics
from waypost._server.features.diagnostics.rollouts import RolloutSurvey
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.keys import KeyOperations
from waypost._server.features.lock_sessions import LockSessionOperations
from waypost._server.features.overrides import OverrideOperations
from waypost._server.features.standings import Standings
from waypost._server.features.traffic.gateway_reports import AddressIndexes, AttemptReports
from waypost._server.features.traffic.load_rounds import LoadRounds
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.rollouts.controller import RolloutController
from waypost._server.features.traffic.rollouts.notifications import Notifications
from waypost._server.features.traffic.rollouts.operations import RolloutOperations
from waypost._server.features.traffic.routing import RoutingOperations
from waypost._server.features.webhooks import Webhooks
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.transport.dialer import Dialer


def build_features(
    registry: NodeRegistry,
    dialer: Dialer,
    backup_schedule: Callable[[], BackupSchedule] | None,
    config: ServerConfig | None = None,
) -> Features:
    """Construct all features of a started node. No other code constructs a feature.

    Args:
        registry: The node's basic operations.
        dialer: Opens the connections of health checks and webhooks.
        backup_schedule: Returns the state of the scheduled backups. None if there are none.
        config: The settings that a bundle shows.

    Returns:
        The features. Health checks run once ``check_runner`` has been started.
    """
    node = registry.node
    peers = registry.node.peers

    probes = Probes(dialer, Scripts() if node.settings.runs_scripts else None)
    check_runner = CheckRunner(node, peers, probes, files=registry.files.max)
    checks = CheckOperations(registry, check_runner, dialer.policy)
    reachability = Reachability(dialer)
    # A feature that no other code calls needs no name. Its constructor adds its callbacks.
    SilentPorts(node, reachability)
    ExpiredPorts(registry, reachability)
    TakeoverGuard(registry, dialer.policy)
    issuers = TrustedIssuers(node)
    identities = IdentityOperations(registry, peers, issuers)
    protection = ServiceProtection(registry)

    routing = RoutingOperations(registry)
    load_rounds = LoadRounds(peers, lambda: node.catalog)
    traffic = Traffic(
        lambda: node.catalog, node.clock, node.wall_ms, peers, lambda: node.is_cut_off
    )
    addresses = AddressIndexes(lambda: node.catalog, lambda: node.writes.cluster_ms(node.clock()))
    node.on_tick.extend((traffic.tick, addresses.tick))
    node.on_stop.extend((load_rounds.close, traffic.close))
    webhooks = Webhooks(probes, dialer)
    controller = RolloutController(node, routing, traffic, webhooks)
    registry.metrics.add(Notifications(node, controller, webhooks).metrics)
    survey = RolloutSurvey(node, controller)

    RefusedLogins(registry, issuers)
    faults = CallFaults(node, reachability, traffic)
    standings = Standings(node)
    diagnostics = _build_diagnostics(
        registry, traffic, survey, faults, protection, standings, backup_schedule
    )
    return Features(
        registry=registry,
        config=config,
        checks=checks,
        check_runner=check_runner,
        agents=AgentOperations(registry, checks),
        reachability=reachability,
        standings=standings,
        identities=identities,
        configuration=ConfigurationOperations(
            registry, identities, protection, issuers, webhooks, controller.callers_of
        ),
        protection=protection,
        logins=Logins(registry),
        workload_logins=WorkloadLogins(registry, issuers),
        routing=routing,
        rollouts=RolloutOperations(node, routing, controller, webhooks),
        traffic=traffic,
        addresses=addresses,
        attempts=AttemptReports(traffic, addresses),
        load_rounds=load_rounds,
        diagnostics=diagnostics,
        applications=ApplicationOperations(registry),
        keys=KeyOperations(registry),
        lock_sessions=LockSessionOperations(registry),
        overrides=OverrideOperations(registry),
    )


def _build_diagnostics(
    registry: NodeRegistry,
    traffic: Traffic,
    survey: RolloutSurvey,
    faults: CallFaults,
    protection: ServiceProtection,
    standings: Standings,
    backup_schedule: Callable[[], BackupSchedule] | None,
) -> Diagnostics:
    node = registry.node
    missing = MissingServices(node, registry.unfiltered, traffic)
    states = ServiceStates(node, missing, traffic, faults)
    standings.on_failed_start.append(states.losses.failed_starts.add)
    monitor = Monitor(node, missing, traffic, survey, states, standings.has_lost_paths)

    disk = DiskSpace(node)
    reports = NodeReports(node, node.peers, disk, backup_schedule)

    registry.metrics.add(disk.metrics)
    registry.metrics.add(monitor.agents.metrics)
    registry.metrics.add(lambda: metrics_of(registry))

    return Diagnostics(
        registry,
        reports,
        traffic,
        survey,
        missing,
        states,
        monitor.services,
        monitor.programs,
        monitor.placements,
        protection.state_if_used,
    )
