"""A complete server in this process: one node, its features and its listeners.

``Server`` runs on the current event loop. ``ServerThread`` runs it on a thread with its own
event loop, for tests and for programs that do not use asyncio.
"""

import asyncio
import logging
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from waypost._net.event_loop import new_standard_loop
from waypost._net.host_port import join_host_port, split_host_port
from waypost._net.ip import is_loopback
from waypost._protocol.native.diagnostics import BackupSchedule
from waypost._protocol.problems import NodeProblem
from waypost._server.api.native.server import NativeServer
from waypost._server.cluster.first_secret import open_keys
from waypost._server.cluster.scheduled_backups import ScheduledBackups
from waypost._server.cluster.startup import open_node
from waypost._server.config import ServerConfig
from waypost._server.features.access.configuration import ConfigurationOperations
from waypost._server.features.access.console_logins import Logins
from waypost._server.features.access.identities import IdentityOperations
from waypost._server.features.access.protection import ServiceProtection
from waypost._server.features.access.refused_logins import RefusedLogins
from waypost._server.features.access.securing import wait_until_secured
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.features.access.workload_logins import WorkloadLogins
from waypost._server.features.agents.sessions import AgentOperations
from waypost._server.features.applications import ApplicationOperations
from waypost._server.features.checks.expired_ports import ExpiredPorts
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.script_probe import Scripts
from waypost._server.features.checks.silent_ports import SilentPorts
from waypost._server.features.checks.webhooks import Webhooks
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
from waypost._server.features.overrides import OverrideOperations
from waypost._server.features.standings import Standings
from waypost._server.features.traffic.addresses import InstanceAddresses
from waypost._server.features.traffic.attempts import AttemptReports
from waypost._server.features.traffic.load_rounds import LoadRounds
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.rollouts.controller import RolloutController
from waypost._server.features.traffic.rollouts.notifications import Notifications
from waypost._server.features.traffic.rollouts.operations import RolloutOperations
from waypost._server.features.traffic.routing import RoutingOperations
from waypost._server.listeners import (
    ExtensionListener,
    HttpListener,
    Listener,
    ListenerContext,
    NativeListener,
    OperatorListener,
    client_listeners,
    http_listeners,
    load_apis,
)
from waypost._server.pki.server_certificate import ServerCertificate, SignedByRegistry, UsersFiles
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.metrics import metric
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.settings import NodeSettings
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.operator_socket import HAS_OPERATOR_SOCKET
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid

if TYPE_CHECKING:
    from waypost._server.cluster.site_link import SiteLinks

_T = TypeVar("_T")
_L = TypeVar("_L", bound=Listener)
log = logging.getLogger("waypost.server")

_ALL_ADDRESSES: Final = frozenset(("0.0.0.0", "::", ""))
CHECK_EVERY_S: Final = 0.01
"""How often a starting node checks whether it has caught up with its peers.

A longer interval would slow down every startup.
"""
LEADER_WAIT_NS: Final = 1_000_000_000
"""How long a restarted node looks for a leader before it serves the state from its disk.

That state may be older than the one that a client got from another node, and most clients cannot
detect this. The wait is long enough to connect to the peers and hold one election.
"""
CATCH_UP_NS: Final = 5_000_000_000
"""How long a restarted node that has found a leader may catch up before it serves its state.

The limit lets a node that cannot catch up report its status.
"""
WARN_EVERY_NS: Final = 5_000_000_000
"""How often a starting node logs that it is still waiting for its peers.

A normal election finishes well within this interval, so a normal startup logs no warning.
"""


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
    checks = CheckOperations(registry, check_runner, dialer.allowed)
    reachability = Reachability(dialer)
    SilentPorts(node, reachability)
    ExpiredPorts(registry, reachability)
    issuers = TrustedIssuers(node)
    identities = IdentityOperations(registry, peers, issuers)
    protection = ServiceProtection(registry)

    routing = RoutingOperations(registry)
    load_rounds = LoadRounds(peers, lambda: node.catalog)
    traffic = Traffic(lambda: node.catalog, node.clock, node.wall_ms, peers)
    addresses = InstanceAddresses(
        lambda: node.catalog, lambda: node.writes.cluster_ms(node.clock())
    )
    node.on_tick.extend((traffic.tick, addresses.tick))
    node.on_stop.extend((load_rounds.close, traffic.close))
    webhooks = Webhooks(probes, dialer)
    controller = RolloutController(node, routing, traffic, webhooks)
    registry.metrics.add(Notifications(node, controller, webhooks).metrics)
    survey = RolloutSurvey(node, controller)

    RefusedLogins(registry, issuers)
    faults = CallFaults(node, reachability, traffic)
    diagnostics = _build_diagnostics(registry, traffic, survey, faults, protection, backup_schedule)
    return Features(
        registry=registry,
        config=config,
        checks=checks,
        check_runner=check_runner,
        agents=AgentOperations(registry, checks),
        reachability=reachability,
        standings=Standings(node),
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
        overrides=OverrideOperations(registry),
    )


def _build_diagnostics(
    registry: NodeRegistry,
    traffic: Traffic,
    survey: RolloutSurvey,
    faults: CallFaults,
    protection: ServiceProtection,
    backup_schedule: Callable[[], BackupSchedule] | None,
) -> Diagnostics:
    node = registry.node
    missing = MissingServices(node, registry.unfiltered, traffic)
    states = ServiceStates(node, missing, traffic, faults)
    monitor = Monitor(node, missing, traffic, survey, states)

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


class Server:
    """One node and its listeners, on the current event loop.

    ``node``, ``registry``, ``features`` and ``native`` are available after ``start``.
    """

    node: Node
    registry: NodeRegistry
    features: Features
    native: NativeServer
    _context: ListenerContext

    def __init__(
        self,
        config: ServerConfig,
        *,
        clock: Callable[[], int] = time.monotonic_ns,
        on_fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        """Create a server without starting it.

        Args:
            config: The server's settings.
            clock: A monotonic clock in nanoseconds.
            on_fatal: Called when the node fails permanently. By default the error is logged.
        """
        self.config = config
        self.addresses: dict[str, str] = {}
        """The ``host:port`` of each open port, by name.

        The names are native, http, https and dns, and ``NAME`` and ``NAME_tls`` for an extension.
        """
        self._extensions: dict[str, ExtensionListener] = {}
        self._clock = clock
        self._on_fatal = on_fatal or _log_fatal
        self._listeners: list[Listener] = []
        self._links: SiteLinks | None = None
        self._checks: CheckRunner | None = None
        self._certificate: ServerCertificate | None = None
        self._is_tls_started = False
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def native_address(self) -> str:
        """The address of the native port, or "" if the server has not started."""
        return self.addresses.get("native", "")

    @property
    def http_address(self) -> str:
        """The address of the HTTP port, or "" if it is not open."""
        return self.addresses.get("http", "")

    @property
    def ports(self) -> dict[str, int | None]:
        """The configured ports by their options, once ``start`` has been called."""
        config = self.config
        ports = {
            "--port": config.native_port,
            "--http-port": config.http_port,
            "--dns-port": config.dns_port,
        }
        for extension in self._extensions.values():
            ports |= extension.ports
        return ports | self._tls_ports

    @property
    def _tls_ports(self) -> dict[str, int | None]:
        ports = {"--https-port": self.config.effective_https_port}
        for extension in self._extensions.values():
            ports |= extension.tls_ports
        return ports

    def listener(self, kind: type[_L]) -> _L | None:
        """Return the running listener of the given class, or None if there is none."""
        return next((listener for listener in self._listeners if isinstance(listener, kind)), None)

    async def start(self) -> None:
        """Recover the node's data, then start the listeners.

        If the node has no cluster yet, this returns once it has joined or bootstrapped one. If any
        step fails, everything that was already started is stopped.

        Raises:
            OSError: A port is unavailable.
            Invalid: The configuration is inconsistent.
        """
        self._extensions = load_apis(self.config)

        try:
            await self._open_links()
            port = await self._open_node()
        except BaseException:
            await self._close_links()
            raise

        try:
            await self._serve(port)
        except BaseException:
            await self.stop()
            raise

    async def open_http(self, port: int) -> None:
        """Start the HTTP listener on a server that was started without one."""
        await self._start_listeners(http_listeners(self._context, port))

    async def stop(self) -> None:
        """Transfer leadership, stop the listeners, and stop the node."""
        await self.node.hand_over()
        await self.stop_listeners()
        await self._close_links()
        if self._checks is not None:
            await self._checks.stop()
        await self.node.stop()

    async def stop_listeners(self) -> None:
        """Stop the listeners in reverse order, so that the peer port closes last."""
        await cancel_all(self._tasks)
        while self._listeners:
            listener = self._listeners.pop()
            try:
                await listener.stop()
            except Exception:
                log.exception("%s failed to stop.", type(listener).__name__)

    async def _start_listeners(self, listeners: Iterable[Listener]) -> None:
        for listener in listeners:
            # Add the listener before starting it, so that it is stopped even if start() fails.
            self._listeners.append(listener)
            await listener.start()

    async def _open_links(self) -> None:
        if self.config.sites:
            from waypost._server.cluster.site_link import SiteLinks

            self._links = SiteLinks(self.config.sites)
            await self._links.open()

    async def _close_links(self) -> None:
        links = self._links
        self._links = None
        if links is not None:
            await links.close()

    async def _open_node(self) -> NativePort:
        """Open the native-protocol port and start the node. Close the port if startup fails."""
        config = self.config
        keys = await open_keys(config.node)
        if config.tls_files is not None:
            self._certificate = ServerCertificate(UsersFiles(*config.tls_files))

        wants_tls = config.https_port is not None or any(
            extension.needs_certificate for extension in self._extensions.values()
        )
        if wants_tls and self._certificate is None and not keys.trusted:
            raise Invalid(
                "A TLS port is configured, but this node has no certificate. Pass --secret-file "
                "to generate one, or provide your own with --tls-cert and --tls-key.",
                field="tls-cert",
            )

        port = NativePort(config.host, config.native_port, keys)
        self.addresses["native"] = join_host_port(*await port.open())
        try:
            address = config.node.address or self.native_address
            advertised, _ = split_host_port(address)
            settings = NodeSettings(
                address="" if advertised in _ALL_ADDRESSES else address,
                public_host=_public_host(config.host, advertised),
                site=config.datacenter.lower(),
                keys_bytes_max=config.keys_bytes_max,
                silent_hold_ms=config.silent_hold_ms,
                shut_out=config.shut_out,
                apis=config.apis,
                runs_scripts=config.check_scripts,
                has_users_certificate=config.tls_files is not None,
            )
            self.node = await open_node(
                msgspec.structs.replace(config.node, address=address),
                settings,
                port=port,
                clock=self._clock,
                on_fatal=self._on_fatal,
            )
        except BaseException:
            port.close()
            raise
        return port

    async def _serve(self, port: NativePort) -> None:
        """Build the features and serve the native port. Open the other ports after catching up."""
        config = self.config
        advertised, _ = split_host_port(config.node.address or self.native_address)
        own_host = "" if is_loopback(config.host) else advertised
        dialer = Dialer(AllowedAddresses(config.check_allow, own_host=own_host))

        links = self._links
        sites = None if links is None else links.serve_at(self.node, config.datacenter.lower())
        registry = NodeRegistry(self.node, sites, self.addresses, config.limits)
        self.registry = registry

        backups = None
        if config.backup_dir is not None:
            backups = ScheduledBackups(registry, config.backup_dir, config.backup_every_s)
        schedule = None if backups is None else backups.schedule
        features = build_features(registry, dialer, schedule, config)
        self.features = features

        context = ListenerContext(
            config,
            self.node,
            registry,
            features,
            port,
            self.addresses,
            self._extensions,
            self._listeners,
        )
        self._context = context
        for extension in self._extensions.values():
            extension.attach(context)

        native = NativeListener(context)
        self.native = native.server
        await self._start_listeners([native])
        self._checks = features.check_runner
        self._checks.start()

        await self._wait_for_peers()
        may_be_open = not self.config.node.must_be_secured
        await wait_until_secured(self.registry, may_be_open=may_be_open)

        await self._start_listeners(client_listeners(self._context))
        await self._open_secured_ports()

        self._start_task(self._follow_securing(), "task that opens the TLS ports")
        if backups is not None:
            self._start_task(backups.run(), "scheduled backup")

    def _start_task(self, work: Coroutine[object, None, None], name: str) -> None:
        self._tasks.append(self.node.problems.watch(asyncio.create_task(work), name))

    async def _wait_for_peers(self) -> None:
        """Wait until the node has caught up, or has data and cannot catch up soon."""
        node = self.node
        started_ns = self._clock()
        warned_ns = started_ns
        while node.is_blank or self._may_still_catch_up(started_ns):
            if self._clock() - warned_ns > WARN_EVERY_NS:
                warned_ns = self._clock()
                log.warning("Waiting for the other nodes: %s", self.node.unready_reason)
            await asyncio.sleep(CHECK_EVERY_S)

    def _may_still_catch_up(self, started_ns: int) -> bool:
        """Return True if the node's data has an unknown age, and the wait is not over yet."""
        if self.node.age_ms != AGE_UNKNOWN_MS:
            return False
        limit_ns = CATCH_UP_NS if self.node.engine.status.leader else LEADER_WAIT_NS
        return self._clock() - started_ns < limit_ns

    async def _follow_securing(self) -> None:
        """Wait until the registry is secured, then open the operator socket and the TLS ports."""
        has_changed = asyncio.Event()
        self.node.on_new_access.append(has_changed.set)
        while True:
            try:
                await self._open_secured_ports()
            except OSError as error:
                message = (
                    f"Cannot open a TLS port ({error}). Restart this node with a free port in "
                    f"{' or '.join(self._tls_ports)}, which must differ from its other ports."
                )
                self.node.problems.add_permanent(
                    NodeProblem("ComponentDown", "error", message, "TLS")
                )
            await has_changed.wait()
            has_changed.clear()

    async def _open_secured_ports(self) -> None:
        """Open the operator socket and the TLS ports if they are needed and not open yet."""
        config = self.config
        node = self.node
        # A node has a fingerprint once its cluster has a secret.
        needs_admins = node.fingerprint or node.catalog.identities.revision
        needs_socket = needs_admins or config.check_scripts or not is_loopback(config.host)
        can_have_socket = HAS_OPERATOR_SOCKET and config.node.data_dir
        if needs_socket and can_have_socket and self.listener(OperatorListener) is None:
            http = self.listener(HttpListener)
            operators = OperatorListener(self._context, None if http is None else http.server)
            await self._start_listeners([operators])

        if self._certificate is None and node.fingerprint:
            self._certificate = ServerCertificate(
                SignedByRegistry(node.keys, lambda: _certificate_names(config)),
                lambda: node.wall_ms() / 1000 + node.peers.clock_offset_s(),
            )

        if self._certificate is not None and not self._is_tls_started:
            self._is_tls_started = True
            await self._start_tls(self._certificate)

    async def _start_tls(self, certificate: ServerCertificate) -> None:
        self.node.keys.on_change.append(certificate.renew)
        for listener in list(self._listeners):
            await listener.start_tls(certificate)

        if any(name == "https" or name.endswith("_tls") for name in self.addresses):
            self.registry.metrics.add(
                lambda: [metric("waypost_certificate_left_seconds", round(certificate.left_s()))]
            )
            self.node.problems.add(certificate.problems)


def _public_host(listen_host: str, advertised: str) -> str:
    """Return the host at which other machines reach this machine, or "" if none is known."""
    from waypost._server.api.http_server.hosts import main_address_of_this_machine

    if is_loopback(listen_host) or is_loopback(advertised):
        return ""
    # The machine's own name is only the default of --advertise, and often does not resolve.
    if advertised in (*_ALL_ADDRESSES, socket.gethostname()):
        return main_address_of_this_machine() or socket.gethostname()
    return advertised


def _certificate_names(config: ServerConfig) -> set[str]:
    """Return the host names and IP addresses that the server's certificate must cover."""
    from waypost._server.api.http_server.hosts import (
        addresses_of_this_machine,
        names_of_this_machine,
    )

    advertised, _ = split_host_port(config.node.address)
    names = {"localhost", "127.0.0.1", "::1", config.host, advertised, *config.public_names}
    names |= names_of_this_machine()
    if names & _ALL_ADDRESSES:
        names |= addresses_of_this_machine()
    return {name for name in names - _ALL_ADDRESSES if name.isascii()}


class ServerThread:
    """A ``Server`` that runs on a separate thread with its own event loop.

    The default is a standard loop, because uvloop can crash the process if it still runs at exit
    (CPython gh-124619). A caller that chooses uvloop must call ``stop``.
    """

    def __init__(
        self,
        config: ServerConfig,
        *,
        clock: Callable[[], int] = time.monotonic_ns,
        loop_factory: Callable[[], asyncio.AbstractEventLoop] = new_standard_loop,
    ) -> None:
        self.server = Server(config, clock=clock)
        self._loop_factory = loop_factory
        self._started = threading.Event()
        self._failure: BaseException | None = None
        self._loop: asyncio.AbstractEventLoop
        self._stopping: asyncio.Event
        self._thread = threading.Thread(target=self._run, name="waypost-registry", daemon=True)

    def start(self) -> "ServerThread":
        """Start the server and block until it is listening. Reraise any error from startup."""
        self._thread.start()
        self._started.wait()
        if self._failure is not None:
            raise self._failure
        return self

    def stop(self) -> None:
        """Stop the server and wait for its thread to exit. Calling this again has no effect."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join()

    def submit(self, work: Coroutine[Any, Any, _T]) -> "Future[_T]":
        """Schedule a coroutine on the server's event loop and return a future for its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=self._loop_factory) as runner:
                runner.run(self._serve())
        except BaseException as error:  # noqa: BLE001 - re-raised by start()
            self._failure = error
        finally:
            self._started.set()

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        await self.server.start()
        self._started.set()
        await self._stopping.wait()
        await self.server.stop()


def _log_fatal(error: BaseException) -> None:
    log.critical("The registry in this process has failed and no longer serves requests: %s", error)
