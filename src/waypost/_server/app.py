"""A whole registry in this process: one node and its doors.

``Standalone`` runs on the present event loop.  ``StandaloneThread`` gives it a thread and an event
loop of its own, for programs that do not use asyncio and for tests.
"""

import asyncio
import importlib.util
import logging
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from waypost._protocol.host_port import join_host_port, split_host_port
from waypost._protocol.identities import Mode
from waypost._protocol.ip import is_loopback
from waypost._server.api.native.server import NativeServer
from waypost._server.cluster.bootstrap import NodeConfig, open_node
from waypost._server.cluster.first_secret import open_keys
from waypost._server.pki.client_certificates import ClientCertificates
from waypost._server.pki.server_certificate import DoorCertificate, SignedByRegistry, UsersFiles
from waypost._server.probes.probe import Probes
from waypost._server.probes.runner import CheckRunner
from waypost._server.probes.script_probe import Scripts
from waypost._server.registry.auth.bootstrap import wait_until_secured
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.metrics import Metric
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.settings import KEYS_BYTES_MAX, NodeSettings
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid, Rejected

if TYPE_CHECKING:
    from waypost._server.api.dns.server import DnsServer
    from waypost._server.api.dns.settings import DnsSettings
    from waypost._server.api.http_server.dispatcher import AnyDoor
    from waypost._server.api.http_server.hosts import Hosts
    from waypost._server.api.http_server.operators import OperatorServer
    from waypost._server.api.http_server.server import HttpServer
    from waypost._server.api.nacos.server import NacosServer
    from waypost._server.api.xds.server import XdsServer
    from waypost._server.cluster.site_link import SiteLinks

_T = TypeVar("_T")
log = logging.getLogger("waypost.server")

NATIVE_PORT: Final = 8300
HTTP_PORT: Final = 8500
HTTPS_PORT: Final = 8501
XDS_TLS_PORT: Final = 8503
_ALL_ADDRESSES: Final = frozenset(("0.0.0.0", "::", ""))
CHECK_EVERY_S: Final = 0.01
WARN_EVERY_NS: Final = 5_000_000_000
DOORS: Final[tuple[str, ...]] = ("agents", "consul", "dns", "eureka", "nacos", "prometheus")
"""The doors that can be switched off: all but the native one and HTTP."""


class Standalone:
    """One node and its doors, on the present event loop."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        host: str = "127.0.0.1",
        native_port: int = NATIVE_PORT,
        http_port: int | None = HTTP_PORT,
        dns_port: int | None = None,
        dns: "DnsSettings | None" = None,
        datacenter: str = "dc1",
        sites: Mapping[str, str] | None = None,
        agents_domain: str = "",
        keys_bytes_max: int = KEYS_BYTES_MAX,
        xds_port: int | None = None,
        https_port: int | None = None,
        xds_tls_port: int | None = None,
        tls_files: tuple[str, str] | None = None,
        dns_tls_port: int | None = None,
        client_ca: str | None = None,
        proxy_from: Collection[str] | None = None,
        limits: Limits | None = None,
        check_allow: Collection[str] | None = None,
        check_scripts: bool = False,
        without: Collection[str] = (),
        public_names: Collection[str] = (),
        clock: Callable[[], int] = time.monotonic_ns,
        on_fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        """Where ``https_port`` and ``xds_tls_port`` are None, a node that other machines reach and
        that has a certificate opens them by itself.  ``tls_files`` are the user's own certificate
        and its key.  ``sites`` has the connection strings of other sites, by their names."""
        self._config, self._host = config, host
        self._native_port, self._http_port = native_port, http_port
        self._dns_port, self._dns_tls_port, self._dns_settings = dns_port, dns_tls_port, dns
        self._datacenter, self._sites = datacenter, sites
        self._links: SiteLinks | None = None
        self._agents_domain = agents_domain
        self._keys_bytes_max = keys_bytes_max
        self._xds_port = xds_port
        self.https_port = https_port
        """The port for HTTPS; None if it is closed, or until the start decides."""
        self.xds_tls_port = xds_tls_port
        """The same for xDS by TLS."""
        self._tls_files, self._client_ca = tls_files, client_ca or ""
        self._without = without if importlib.util.find_spec("ngh2") else {*without, "nacos"}
        self._public_names, self._proxy_from = public_names, proxy_from or ()
        self._check_allow, self._check_scripts = check_allow, check_scripts
        self._limits = limits or Limits()
        self._clock = clock
        self._on_fatal = on_fatal or _log_fatal
        self.native: NativeServer | None = None
        self._http: HttpServer | None = None
        self._dns: DnsServer | None = None
        self._xds: XdsServer | None = None
        self._nacos: NacosServer | None = None
        self._operators: OperatorServer | None = None
        self._certificate: DoorCertificate | None = None
        self._opening: asyncio.Task[None] | None = None
        self.native_address = self.http_address = self.dns_address = self.xds_address = ""
        """Where each door listens, as ``host:port``; empty if it is closed."""
        self.nacos_address = ""
        """The same for Nacos' gRPC."""
        self.https_address = self.dns_tls_address = self.xds_tls_address = ""
        """The same for TLS."""

    async def start(self) -> None:
        """Recover the data, then open the doors.  Raises ``OSError`` if a port is taken.

        If the node has no cluster yet, this returns once it has joined or founded one.
        """
        self._import_doors()
        if self._sites:
            from waypost._server.cluster.site_link import SiteLinks

            self._links = SiteLinks(self._sites)
        try:
            if self._links is not None:
                await self._links.open()
            await self._start()
        except BaseException:
            await self._close_links()
            raise

    async def _close_links(self) -> None:
        links, self._links = self._links, None
        if links is not None:
            await links.close()

    async def _start(self) -> None:
        config = self._config
        keys = await open_keys(config)
        if self._tls_files is not None:
            self._certificate = DoorCertificate(UsersFiles(*self._tls_files))
        self._client_certificates = ClientCertificates(keys, self._client_ca)
        wants_tls = {self.https_port, self.xds_tls_port, self._dns_tls_port} != {None}
        if wants_tls and self._certificate is None and not keys.trusted:
            raise Invalid(
                "TLS: this node has no certificate: add --secret-file, and it makes one, or your "
                "own with --tls-cert and --tls-key",
                field="tls-cert",
            )
        port = NativePort(self._host, self._native_port, keys)
        self._handshakes = port.handshakes
        self.native_address = join_host_port(*await port.open())
        try:
            if not config.address:
                config = msgspec.structs.replace(config, address=self.native_address)
            advertised, _ = split_host_port(config.address)
            settings = NodeSettings(
                address="" if advertised in _ALL_ADDRESSES else config.address,
                keys_bytes_max=self._keys_bytes_max,
                runs_scripts=self._check_scripts,
                has_users_certificate=self._tls_files is not None,
                limits=self._limits,
            )
            self.node = await open_node(
                config, settings, port=port, clock=self._clock, on_fatal=self._on_fatal
            )
        except BaseException:
            port.close()
            raise
        own_host = "" if is_loopback(self._host) else advertised
        dialer = Dialer(AllowedAddresses(self._check_allow, own_host=own_host))
        if self._links is not None:
            self._links.serve_at(self.node, self._datacenter.lower())
        self.registry = NodeRegistry(self.node, dialer)
        scripts = Scripts() if self._check_scripts else None
        probes = Probes(dialer, scripts)
        self._checks = CheckRunner(self.node, probes, files=self.node.files.max)
        self._checks.start()
        try:
            self.native = NativeServer(self.node, self.registry, self._host, self._native_port)
            await self.native.start(port)
            self.node.clients.on_move.append(self._move_clients)
            self.node.clients.on_rebalance.append(self.native.spread_clients)
            await self._wait_for_peers()
            await wait_until_secured(self.node, self.registry.write)
            if self._http_port is not None:
                await self.open_http(self._http_port)
            if self._dns_port is not None and "dns" not in self._without:
                await self._open_dns(self._dns_port)
            if self._xds_port is not None or self.xds_tls_port is not None:
                await self._open_xds()
            await self._open_secured_doors()
            self._opening = asyncio.create_task(self._follow_securing())
        except BaseException:
            await self.stop()
            raise

    def _move_clients(self) -> None:
        for door in (self.native, self._nacos):
            if door is not None:
                door.move_clients()

    async def _wait_for_peers(self) -> None:
        """Keep the other doors closed while this node would report an empty registry.

        The native door is open already, because the nodes talk to each other through it.
        """
        waiting_since = self._clock()
        while self.node.is_blank:
            if self._clock() - waiting_since > WARN_EVERY_NS:
                waiting_since = self._clock()
                log.warning("waiting for the other nodes: %s", self.node.trouble)
            await asyncio.sleep(CHECK_EVERY_S)

    def _import_doors(self) -> None:
        """Import the modules of the doors before the node runs, because that would stall it.

        This also reports a missing package early.
        """
        if self._xds_port is not None or self.xds_tls_port is not None:
            _xds_door()
        modules: list[str] = []
        if self._dns_port is not None:
            modules.append("dns.server")
        if self._http_port is not None:
            modules += [
                "http_server.server",
                "rest.app",
                "consul.app",
                "eureka.app",
                "prometheus.app",
            ]
            modules += ["agents.mount", "nacos.app", "nacos.server"]
        for module in modules:
            if module.partition(".")[0] not in self._without:
                importlib.import_module(f"waypost._server.api.{module}")

    # What opens once the registry is secured, which may be while it runs

    async def _follow_securing(self) -> None:
        has_changed = asyncio.Event()
        self.node.on_new_access.append(has_changed.set)
        while True:
            try:
                await self._open_secured_doors()
            except OSError as error:
                log.error("no port for TLS: %s: restart this node with a free one", error)
            await has_changed.wait()
            has_changed.clear()

    async def _stop_following_securing(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.gather(self._opening, return_exceptions=True)
        if self._operators is not None:
            self._operators.stop()

    async def _open_secured_doors(self) -> None:
        node = self.node
        needs_admins = node.fingerprint or node.catalog.identities.revision
        is_wanted = needs_admins or self._check_scripts or not is_loopback(self._host)
        if self._operators is None and self._config.data_dir and is_wanted:
            await self._open_socket()
        if self._certificate is None and node.fingerprint:
            self._certificate = DoorCertificate(
                SignedByRegistry(node.keys, self._names_for_clients)
            )
        if self._certificate is not None and self._certificate.renew not in node.keys.on_change:
            node.keys.on_change.append(self._certificate.renew)
            await self._open_tls(self._certificate)

    async def _open_socket(self) -> None:
        from waypost._server.api.http_server.operators import OperatorServer

        self._operators = OperatorServer(self.node, self.native_address, self._http)
        try:
            await self._operators.start(
                self._config.data_dir, is_default=self._native_port == NATIVE_PORT
            )
        except OSError as error:  # some file systems have no sockets
            log.warning("no socket for operators (%s): use commands with --secret-file", error)

    async def _open_tls(self, certificate: DoorCertificate) -> None:
        self.https_port = self._tls_port(self.https_port, HTTPS_PORT, self._http_port)
        self.xds_tls_port = self._tls_port(self.xds_tls_port, XDS_TLS_PORT, self._xds_port)
        if self._http is not None and self.https_port is not None:
            address = self._http.start_tls(self.https_port, certificate, self._handshakes)
            self.https_address, self.node.ports["https"] = join_host_port(*address), address[1]
            if self._nacos is not None:
                self._nacos.start_tls(address[1], certificate, self._handshakes)
        if self._dns is not None and self._dns_tls_port is not None:
            address = self._dns.start_tls(self._dns_tls_port, certificate, self._handshakes)
            self.dns_tls_address = join_host_port(*address)
        if self._xds is not None and self.xds_tls_port is not None:
            address = await self._xds.start_tls(
                self.xds_tls_port, certificate, self._client_certificates, self._handshakes
            )
            self.xds_tls_address = join_host_port(*address)
        if self.https_address or self.dns_tls_address or self.xds_tls_address:
            self._watch_certificate(certificate)

    def _tls_port(self, given: int | None, usual: int, plain: int | None) -> int | None:
        """The port on which a door listens for TLS, besides the one on which it does not."""
        if given is not None or plain is None or is_loopback(self._host):
            return given
        return usual if plain else 0

    def _watch_certificate(self, certificate: DoorCertificate) -> None:
        """Let operators know when it ends."""
        help_ = "Seconds until the certificate for HTTPS and xDS ends."
        name = "waypost_certificate_left_seconds"
        self.registry.count_also(
            lambda: [Metric(name, "gauge", help_, [({}, round(certificate.left_s()))])]
        )
        self.node.on_status.append(certificate.warnings)

    # The doors

    async def open_http(self, port: int) -> None:
        """Open the HTTP door, if it was not opened at the start."""
        from waypost._server.api.http_server.dispatcher import Doors
        from waypost._server.api.http_server.proxies import Proxies
        from waypost._server.api.http_server.server import HttpServer
        from waypost._server.api.rest.app import JsonDoor

        proxies = Proxies(self._proxy_from)
        doors = Doors(JsonDoor(self.registry), self._mounted(), self._hosts(), proxies)
        self._obey_access(doors.obey)
        suits = None if self._nacos is None else self._nacos.suits
        self._http = HttpServer(doors, self.registry.files, self._host, port, suits)
        address = await self._http.start()
        self.http_address, self.node.ports["http"] = join_host_port(*address), address[1]
        if self._nacos is not None and (grpc_address := await self._nacos.start(address[1])):
            self.nacos_address = join_host_port(*grpc_address)

    def _obey_access(self, obey: Callable[[Mode], None]) -> None:
        """Tell a door the mode, now and after each change of it or of an identity."""

        def tell() -> None:
            obey(self.node.catalog.mode)

        self.node.on_new_access.append(tell)
        tell()

    async def _open_dns(self, port: int) -> None:
        from waypost._server.api.dns.server import DnsServer

        self._dns = DnsServer(
            self.registry, self._host, port, self._dns_settings, address=self.native_address
        )
        self._obey_access(self._dns.obey)
        self.dns_address = join_host_port(*await self._dns.start())

    async def _open_xds(self) -> None:
        xds = self._xds = _xds_door()(self.node, self.registry, self._host)
        self._obey_access(xds.obey)
        if self._xds_port is not None:
            self.xds_address = join_host_port(*await xds.start(self._xds_port))

    def _mounted(self) -> "dict[str, AnyDoor]":
        """The doors that share the HTTP port, by the first segment of their paths."""
        doors: dict[str, AnyDoor] = {}
        if "agents" not in self._without:
            from waypost._server.api.agents.mount import agents_doors

            doors |= agents_doors(self.registry, self._agents_domain)
        if "consul" not in self._without:
            from waypost._server.api.consul.app import ConsulDoor

            doors["v1"] = ConsulDoor(self.registry, self.native_address, self._datacenter)
        if "eureka" not in self._without:
            from waypost._server.api.eureka.app import EurekaDoor

            doors["eureka"] = EurekaDoor(self.registry)
        if "nacos" not in self._without:
            from waypost._server.api.nacos.app import NacosDoor
            from waypost._server.api.nacos.server import NacosServer

            self._nacos = NacosServer(self.node, self.registry, self._host)
            doors["nacos"] = NacosDoor(self.node, self.registry, self._nacos.view)
        if "prometheus" not in self._without:
            from waypost._server.api.prometheus.app import PrometheusDoor

            doors["prometheus"] = PrometheusDoor(self.registry)
        return doors

    def _hosts(self) -> "Hosts":
        """All names under which clients may address this registry over HTTP."""
        from waypost._server.api.dns.settings import DOMAINS
        from waypost._server.api.http_server.hosts import Hosts, names_of_this_machine

        names = [*self._public_names, self._host, self._config.address, *names_of_this_machine()]
        return Hosts(names, DOMAINS if self._dns_settings is None else self._dns_settings.domains)

    def _names_for_clients(self) -> set[str]:
        """The names and addresses that a client may compare with the certificate."""
        from waypost._server.api.http_server.hosts import (
            addresses_of_this_machine,
            names_of_this_machine,
        )

        advertised, _ = split_host_port(self._config.address)
        names = {"localhost", "127.0.0.1", "::1", self._host, advertised, *self._public_names}
        names |= names_of_this_machine()
        if names & _ALL_ADDRESSES:
            names |= addresses_of_this_machine()
        return {name for name in names - _ALL_ADDRESSES if name.isascii()}

    async def stop(self) -> None:
        """Transfer the leadership, close the doors, tell the clients to move, and stop the node."""
        await self._stop_following_securing()
        await self.node.hand_over()
        if self._dns is not None:
            await self._dns.stop()
            self._dns = None
        if self._xds is not None:
            await self._xds.stop()
            self._xds = None
        if self._nacos is not None:
            await self._nacos.stop()
            self._nacos = None
        if self._http is not None:
            await self._http.stop()
            self._http = None
        if self.native is not None:
            await self.native.stop()
            self.native = None
        await self._close_links()
        await self._checks.stop()
        await self.node.stop()


class StandaloneThread:
    """A ``Standalone`` on a thread and an event loop of its own."""

    def __init__(self, config: NodeConfig, **options: object) -> None:
        self._config = config
        self._options = options
        self._started = threading.Event()
        self._failure: BaseException | None = None
        self._loop: asyncio.AbstractEventLoop
        self._stopping: asyncio.Event
        self.standalone: Standalone
        self._thread = threading.Thread(target=self._run, name="waypost-registry", daemon=True)

    def start(self) -> "StandaloneThread":
        """Start the registry.  Returns once its doors are open, or raises the error that it met."""
        self._thread.start()
        self._started.wait()
        if self._failure is not None:
            raise self._failure
        return self

    def stop(self) -> None:
        """Stop the registry and wait until it has released everything.  May be called twice."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join()

    def submit(self, work: Coroutine[Any, Any, _T]) -> "Future[_T]":
        """Run ``work`` on its event loop."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(self._serve())
        except BaseException as error:  # noqa: BLE001 - it is the starter's to hear
            self._failure = error
        finally:
            self._started.set()

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        self.standalone = Standalone(self._config, **self._options)  # type: ignore[arg-type]
        await self.standalone.start()
        self._started.set()
        await self._stopping.wait()
        await self.standalone.stop()


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return uvloop's event loop, or asyncio's where uvloop is not installed."""
    try:
        import uvloop
    except ImportError:  # Windows
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def _xds_door() -> "type[XdsServer]":
    try:
        from waypost._server.api.xds.server import XdsServer
    except ModuleNotFoundError as error:
        raise Rejected(
            f"xDS: {error.name} is not installed here: pip install grpcio xds-protos"
        ) from None
    return XdsServer


def _log_fatal(error: BaseException) -> None:
    log.critical("the registry in this process failed and answers no more: %s", error)
