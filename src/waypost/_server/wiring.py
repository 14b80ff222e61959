"""Construct the features of a node, pass each its dependencies, and attach it to the node.

The node runs its callbacks, and lists its problems, in the order of the ``attach`` calls.
"""

from collections.abc import Callable

from waypost._base.protocol.native.diagnostics import BackupSchedule
from waypost._client.probes.probe import Probes
from waypost._server.config import ServerConfig
from waypost._server.features.access.console_logins import Logins
from waypost._server.features.access.identities import IdentityOperations
from waypost._server.features.access.refused_logins import RefusedLogins
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.features.access.workload_logins import WorkloadLogins
from waypost._server.features.agents.sessions import AgentOperations
from waypost._server.features.agents.survey import AgentSurvey
from waypost._server.features.applications.operations import ApplicationOperations
from waypost._server.features.applications.placements import PlacementStates
from waypost._server.features.applications.programs import ProgramStates
from waypost._server.features.applications.standings import Standings
from waypost._server.features.apply.operations import ApplyOperations
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.silent_ports import ExpiredPorts, SilentPorts
from waypost._server.features.checks.takeovers import TakeoverGuard
from waypost._server.features.container import Features
from waypost._server.features.diagnostics.call_faults import CallFaults
from waypost._server.features.diagnostics.crashes import Losses
from waypost._server.features.diagnostics.disk_space import DiskSpace
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.monitor import Monitor
from waypost._server.features.diagnostics.node_metrics import metrics_of
from waypost._server.features.diagnostics.node_reports import NodeReports
from waypost._server.features.diagnostics.operations import Diagnostics
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.keys.lock_sessions import LockSessionOperations
from waypost._server.features.keys.locks import LockOperations
from waypost._server.features.keys.operations import KeyOperations
from waypost._server.features.mtls.protection import ServiceProtection
from waypost._server.features.overrides import OverrideOperations
from waypost._server.features.rollouts.controller import RolloutController
from waypost._server.features.rollouts.notifications import Notifications
from waypost._server.features.rollouts.operations import RolloutOperations
from waypost._server.features.rollouts.routing import RoutingOperations
from waypost._server.features.rollouts.survey import RolloutSurvey
from waypost._server.features.traffic.gateway_reports import AddressIndexes, AttemptReports
from waypost._server.features.traffic.load_rounds import LoadRounds
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.webhooks import Webhooks
lazy from waypost._client.probes.script_probe import Scripts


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

    probes = Probes(dialer, Scripts() if node.settings.runs_scripts else None)
    check_runner = CheckRunner(node, probes, files=registry.files.max)
    checks = CheckOperations(registry, check_runner, dialer.policy)
    reachability = Reachability(dialer)
    check_runner.attach(node.peers)
    SilentPorts(node, reachability).attach()
    ExpiredPorts(node, reachability).attach()
    TakeoverGuard(node, dialer.policy).attach()

    agents = AgentOperations(registry, checks)
    agents.attach()

    issuers = TrustedIssuers(node)
    identities = IdentityOperations(registry, issuers)
    protection = ServiceProtection(registry)
    issuers.attach()
    identities.attach()
    protection.attach()

    load_rounds = LoadRounds(lambda: node.catalog)
    traffic = Traffic(lambda: node.catalog, node.clock, node.wall_ms, lambda: node.is_cut_off)
    addresses = AddressIndexes(lambda: node.catalog, lambda: node.writes.cluster_ms(node.clock()))
    load_rounds.attach(node.peers)
    traffic.attach(node.peers)
    node.observers.on_applied.append(traffic.instance_calls.on_applied)
    node.on_tick.append(traffic.tick)
    node.on_second.append(addresses.tick)
    node.on_stop.extend((load_rounds.close, traffic.close))

    routing = RoutingOperations(registry)
    webhooks = Webhooks(probes, dialer)
    controller = RolloutController(node, webhooks)
    notifications = Notifications(node, controller, webhooks)
    controller.attach(traffic)
    notifications.attach()
    registry.metrics.add(notifications.metrics)

    RefusedLogins(registry).attach(issuers)

    faults = CallFaults(node, reachability, traffic)
    standings = Standings(node)
    missing = MissingServices(node, registry.unfiltered, traffic)
    states = ServiceStates(node, missing, traffic, faults)
    monitor = Monitor(node, missing, traffic, states)
    faults.attach()
    standings.attach()
    missing.attach()
    states.attach()
    monitor.attach()

    applications = _build_applications(registry, standings, states.losses, monitor)
    rollout_survey = RolloutSurvey(node, controller)
    agent_survey = AgentSurvey(node)
    rollout_survey.attach()
    agent_survey.attach()
    monitor.on_survey.extend((agent_survey.update, rollout_survey.update))

    disk = DiskSpace(node)
    reports = NodeReports(node, disk, backup_schedule)
    diagnostics = Diagnostics(
        registry,
        reports,
        traffic,
        missing,
        states,
        monitor.services,
        versions_of=rollout_survey.versions,
        protection_of=protection.state_if_used,
        collectors=(rollout_survey.metrics, applications.metrics),
    )
    disk.attach()
    reports.attach()
    diagnostics.attach()
    registry.metrics.add(disk.metrics)
    registry.metrics.add(agent_survey.metrics)
    registry.metrics.add(lambda: metrics_of(registry))

    workload_logins = WorkloadLogins(registry, issuers)
    workload_logins.attach()

    keys = KeyOperations(registry)
    return Features(
        registry=registry,
        config=config,
        checks=checks,
        check_runner=check_runner,
        agents=agents,
        reachability=reachability,
        standings=standings,
        identities=identities,
        apply=ApplyOperations(
            registry, identities, protection, issuers, webhooks, controller.callers_of
        ),
        protection=protection,
        logins=Logins(registry),
        workload_logins=workload_logins,
        routing=routing,
        rollouts=RolloutOperations(node, routing, controller, webhooks),
        traffic=traffic,
        addresses=addresses,
        attempts=AttemptReports(traffic, addresses),
        load_rounds=load_rounds,
        diagnostics=diagnostics,
        reports=reports,
        applications=applications,
        keys=keys,
        lock_sessions=LockSessionOperations(registry),
        locks=LockOperations(registry, keys),
        overrides=OverrideOperations(registry),
    )


def _build_applications(
    registry: NodeRegistry, standings: Standings, losses: Losses, monitor: Monitor
) -> ApplicationOperations:
    node = registry.node
    programs = ProgramStates(node)
    placements = PlacementStates(node, losses, standings.has_lost_paths, monitor.services, programs)

    programs.attach()
    placements.attach()
    standings.on_failed_start.append(losses.failed_starts.add)
    monitor.on_survey.extend((programs.update, placements.update))
    return ApplicationOperations(registry, programs, placements)
