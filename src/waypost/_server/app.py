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
from typing import Any, Final

import msgspec

from waypost._base.net.event_loop import new_standard_loop
from waypost._base.net.host_port import join_host_port, split_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.net.operator_socket import HAS_OPERATOR_SOCKET
from waypost._base.protocol.problems import NodeProblem
from waypost._server.api.http_server.hosts import (
    addresses_of_this_machine,
    main_address_of_this_machine,
    names_of_this_machine,
)
from waypost._server.api.native.server import NativeServer
from waypost._server.cluster.first_secret import open_keys
from waypost._server.cluster.startup import open_node, wait_for_peers
from waypost._server.config import ServerConfig
from waypost._server.features.access.securing import wait_until_secured
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.container import Features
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
from waypost._server.registry.metrics import metric
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.settings import NodeSettings
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.port import NativePort
from waypost._server.wiring import build_features
from waypost.errors import Invalid
lazy from waypost._server.cluster.scheduled_backups import ScheduledBackups
lazy from waypost._server.cluster.site_links import SiteLinks
lazy from waypost._server.features.notifier.rounds import Notifier

log = logging.getLogger("waypost.server")

_ALL_ADDRESSES: Final = frozenset(("0.0.0.0", "::", ""))


class Server:
    """One node and its listeners, on the current event loop.

    ``start`` takes these steps:

    1. Open the links to other sites and the native port, and start the node.
    2. Build the features and serve the native port, which the node's peers use too.
    3. Wait until the node has caught up and, if it must be secured, until the registry requires
       authentication. Then open the other ports for clients.
    4. Open the operator socket (a local socket for admin commands) and the TLS ports, if they are
       needed. A background task repeats this step, because a registry can be secured later.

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

        # The `host:port` of each open port, by name. The names are native, http, https and dns, and
        # `NAME` and `NAME_tls` for an extension.
        self.addresses: dict[str, str] = {}

        # The listeners of the optional APIs, such as Consul's, by name.
        self._extensions: dict[str, ExtensionListener] = {}

        self._clock = clock
        self._on_fatal = on_fatal or _log_fatal

        # The running listeners, in the order in which they were started.
        self._listeners: list[Listener] = []

        self._site_links: SiteLinks | None = None
        self._check_runner: CheckRunner | None = None
        # The user's certificate, or one that is generated once the cluster has a secret.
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
        """The configured ports by option name, such as "--port". Call ``start`` first."""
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

    def listener[L: Listener](self, kind: type[L]) -> L | None:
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
        if self._check_runner is not None:
            await self._check_runner.stop()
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
            self._site_links = SiteLinks(self.config.sites)
            await self._site_links.open()

    async def _close_links(self) -> None:
        links = self._site_links
        self._site_links = None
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
            settings = _node_settings(config, address)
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
        backups = self._build_features(port)

        native = NativeListener(self._context)
        self.native = native.server
        await self._start_listeners([native])
        self._check_runner = self.features.check_runner
        self._check_runner.start()

        if self.config.notify_url_file is not None:
            notifier = Notifier(self.node, self.features.reports, self.config.notify_url_file)
            notifier.attach()
            self._start_task(notifier.run(), "notifier")

        await wait_for_peers(self.node, self._clock)
        if self.config.node.is_default_dir and len(self.node.engine.status.members) == 1:
            # After days without this node, other programs may have the ports of the old instances.
            self.node.liveness.deny_hold_to_inherited()
        may_be_open = not self.config.node.must_be_secured
        await wait_until_secured(self.registry, may_be_open=may_be_open)

        await self._start_listeners(client_listeners(self._context))
        await self._open_secured_ports()

        self._start_task(self._follow_securing(), "task that opens the TLS ports")
        if backups is not None:
            self._start_task(backups.run(), "scheduled backup")

    def _build_features(self, port: NativePort) -> ScheduledBackups | None:
        """Set ``registry``, ``features`` and ``_context``. Return the backups to run, if any."""
        config = self.config
        advertised, _ = split_host_port(config.node.address or self.native_address)
        own_host = "" if is_loopback(config.host) else advertised
        dialer = Dialer(AllowedAddresses(config.check_allow, own_host=own_host))

        links = self._site_links
        sites = None if links is None else links.serve_at(self.node, config.datacenter.lower())
        self.registry = NodeRegistry(self.node, sites, self.addresses, config.limits)

        backups = None
        if config.backup_dir is not None:
            backups = ScheduledBackups(self.registry, config.backup_dir, config.backup_every_s)
        schedule = None if backups is None else backups.schedule
        self.features = build_features(self.registry, dialer, schedule, config)

        self._context = ListenerContext(
            config,
            self.node,
            self.registry,
            self.features,
            port,
            self.addresses,
            self._extensions,
            self._listeners,
        )
        for extension in self._extensions.values():
            extension.attach(self._context)
        return backups

    def _start_task(self, work: Coroutine[object, None, None], name: str) -> None:
        self._tasks.append(self.node.problems.watch(asyncio.create_task(work), name))

    async def _follow_securing(self) -> None:
        """Call ``_open_secured_ports`` again whenever the access settings change."""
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
        if self._needs_operator_socket() and self.listener(OperatorListener) is None:
            http = self.listener(HttpListener)
            operators = OperatorListener(self._context, None if http is None else http.server)
            await self._start_listeners([operators])

        if self._certificate is None and self._has_cluster_secret:
            self._certificate = self._generate_certificate()

        if self._certificate is not None and not self._is_tls_started:
            self._is_tls_started = True
            await self._start_tls(self._certificate)

    @property
    def _has_cluster_secret(self) -> bool:
        return bool(self.node.fingerprint)

    def _needs_operator_socket(self) -> bool:
        """Return True if this node should have the operator socket, and can have it.

        The socket gives admin access to a secured registry. It is also the only way to register a
        script check there. A node that other machines can reach has it even in an open registry,
        if it was given a data directory.
        """
        config = self.config
        has_had_identities = self.node.catalog.identities.revision != 0
        needs_admins = self._has_cluster_secret or has_had_identities
        is_useful = config.check_scripts or not is_loopback(config.host)
        is_needed = needs_admins or (is_useful and not config.node.is_default_dir)
        is_possible = HAS_OPERATOR_SOCKET and bool(config.node.data_dir)
        return is_needed and is_possible

    def _generate_certificate(self) -> ServerCertificate:
        """Return a certificate that is signed by the registry's own authority."""
        config = self.config
        node = self.node
        return ServerCertificate(
            SignedByRegistry(node.keys, lambda: _certificate_names(config)),
            lambda: node.wall_ms() / 1000 + node.peers.clock_offset_s(),
        )

    async def _start_tls(self, certificate: ServerCertificate) -> None:
        self.node.keys.on_change.append(certificate.renew)
        for listener in list(self._listeners):
            await listener.start_tls(certificate)

        has_tls_port = any(name == "https" or name.endswith("_tls") for name in self.addresses)
        if has_tls_port:
            self.registry.metrics.add(
                lambda: [metric("waypost_certificate_left_seconds", round(certificate.left_s()))]
            )
            self.node.problems.add(certificate.problems)


def _node_settings(config: ServerConfig, address: str) -> NodeSettings:
    """Return the settings of a node that advertises the ``host:port`` in ``address``."""
    advertised, _ = split_host_port(address)
    return NodeSettings(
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


def _public_host(listen_host: str, advertised: str) -> str:
    """Return the host at which other machines reach this machine, or "" if none is known."""
    if is_loopback(listen_host) or is_loopback(advertised):
        return ""
    # The machine's own name is only the default of --advertise, and often does not resolve.
    if advertised in (*_ALL_ADDRESSES, socket.gethostname()):
        return main_address_of_this_machine() or socket.gethostname()
    return advertised


def _certificate_names(config: ServerConfig) -> set[str]:
    """Return the host names and IP addresses that the server's certificate must cover."""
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

    def start(self) -> ServerThread:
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

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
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
