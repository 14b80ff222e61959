"""The listeners of a server: one class per API, all with the interface of ``Listener``.

A listener builds its API's server from the configuration and records the addresses it binds.
The APIs are imported lazily, so a server does not load or need the ones that are disabled.
"""

import asyncio
import importlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from waypost._net.host_port import join_host_port, split_host_port
from waypost._protocol.access.credentials import AuthMode
from waypost._protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._protocol.problems import NodeProblem
from waypost._server.api.native.server import NativeServer
from waypost._server.api.xds.packages import require_xds
from waypost._server.config import NATIVE_PORT, ServerConfig
from waypost._server.features.checks.agent_sessions import ForwardingAgent
from waypost._server.features.container import Features
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.registry.namespaces import DnsScope
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.transport.port import NativePort
from waypost.errors import Rejected, Unavailable

if TYPE_CHECKING:
    from waypost._server.api.http_server.dispatcher import AnyApi
    from waypost._server.api.http_server.server import HttpServer
    from waypost._server.api.nacos.server import NacosServer
    from waypost._server.api.xds.server import XdsServer

_L = TypeVar("_L", bound="Listener")
log = logging.getLogger("waypost.server")

_FIRST_SEGMENTS: Final = {"consul": "v1", "eureka": "eureka", "prometheus": "prometheus"}
"""The paths that respond with 501 if ``--without`` has disabled their API."""
_HTTP_MODULES: Final = ("http_server.server", "rest.app", "prometheus.app")


class ListenerContext(msgspec.Struct, frozen=True):
    """The server state that is shared by all listeners."""

    config: ServerConfig
    node: Node
    registry: NodeRegistry
    features: Features
    port: NativePort
    """The native-protocol port, which also holds the TLS handshake queue that all listeners share.
    """
    native: NativeServer
    addresses: dict[str, str]
    """The ``host:port`` of each open port, by name."""

    @property
    def advertised(self) -> str:
        """The native address to give to consumers, which is never a wildcard address."""
        settings = self.node.settings
        host, port = split_host_port(settings.address or self.addresses["native"])
        return join_host_port(settings.public_host or host, port)

    def publish(self, name: str, address: tuple[str, int]) -> None:
        """Record the address that a listener has bound."""
        self.addresses[name] = join_host_port(*address)

    def follow_auth_mode(self, set_mode: Callable[[AuthMode], None]) -> None:
        """Call ``set_mode`` now, and again whenever the security mode or an identity changes."""

        def notify() -> None:
            set_mode(self.node.catalog.mode)

        self.node.on_new_access.append(notify)
        notify()


class Listener(ABC):
    """The base class for listeners. A listener opens and closes the ports of one API."""

    @abstractmethod
    async def start(self) -> None:
        """Start listening. Raises ``OSError`` if the address is unavailable."""

    async def start_tls(self, certificate: ServerCertificate) -> None:  # noqa: B027 - optional
        """Open the listener's TLS port, if any.

        The server calls this at most once, after ``start``.
        """

    @abstractmethod
    async def stop(self) -> None:
        """Close all ports and connections. The server calls this even if ``start`` has failed."""


class NativeListener(Listener):
    """The listener for the native protocol.

    The port is already open when this listener starts, because peers connect to the port while the
    node is joining the cluster.
    """

    def __init__(self, context: ListenerContext) -> None:
        self._context = context
        self.server = context.native

    async def start(self) -> None:
        await self.server.start(self._context.port)
        clients = self._context.node.clients
        clients.on_move.append(self.server.move_clients)
        clients.on_rebalance.append(self.server.spread_clients)

    async def stop(self) -> None:
        await self.server.stop()


class HttpListener(Listener):
    """The listener for the REST API and the other APIs that share the HTTP port."""

    def __init__(self, context: ListenerContext, port: int, nacos: "NacosServer | None") -> None:
        from waypost._server.api.http_server.dispatcher import ApiDispatcher
        from waypost._server.api.http_server.hosts import Hosts, names_of_this_machine
        from waypost._server.api.http_server.proxies import Proxies
        from waypost._server.api.http_server.server import HttpServer
        from waypost._server.api.rest.app import RestApi

        self._context = context
        config, registry = context.config, context.registry
        names = [*config.public_names, config.host, config.node.address, *names_of_this_machine()]
        dispatcher = ApiDispatcher(
            registry,
            RestApi(context.features, registry.unfiltered),
            _mounted_apis(context, nacos),
            Hosts(names, config.dns.domains),
            Proxies(config.proxy_from or ()),
            allow_query_token=config.allow_query_token,
        )
        context.follow_auth_mode(dispatcher.set_auth_mode)
        self._nacos = nacos
        suits = None if nacos is None else nacos.reserve
        self.server = HttpServer(dispatcher, registry.files, config.host, port, suits)

    async def start(self) -> None:
        self._context.publish("http", await self.server.start())

    async def start_tls(self, certificate: ServerCertificate) -> None:
        context = self._context
        if (port := context.config.effective_https_port) is not None:
            address = self.server.start_tls(port, certificate, context.port.handshakes)
            self._context.publish("https", address)

    async def stop(self) -> None:
        if self._nacos is not None:
            self._nacos.release()
        await self.server.stop()


class NacosListener(Listener):
    """The listener for the Nacos gRPC API.

    Nacos clients derive the gRPC ports from the HTTP ports, so this listener starts after the HTTP
    listener.
    """

    def __init__(self, context: ListenerContext) -> None:
        from waypost._server.api.nacos.server import NacosServer

        self._context = context
        self.server = NacosServer(context.node, context.features, context.config.host)

    async def start(self) -> None:
        self._context.node.clients.on_move.append(self.server.clients.move_all)
        if address := await self.server.start(self._context.registry.port_of("http")):
            self._context.publish("nacos", address)

    async def start_tls(self, certificate: ServerCertificate) -> None:
        if https_port := self._context.registry.port_of("https"):
            self.server.start_tls(https_port, certificate, self._context.port.handshakes)

    async def stop(self) -> None:
        await self.server.stop()


class DnsListener(Listener):
    """The listener for DNS over UDP and TCP."""

    def __init__(self, context: ListenerContext, port: int) -> None:
        from waypost._server.api.dns.server import DnsServer

        self._context = context
        config = context.config
        self.server = DnsServer(
            context.registry, config.host, port, config.dns, address=context.advertised
        )
        context.follow_auth_mode(self.server.set_auth_mode)

    async def start(self) -> None:
        self._context.publish("dns", await self.server.start())

    async def stop(self) -> None:
        await self.server.stop()


class XdsListener(Listener):
    """The listener for xDS over gRPC. The plaintext port is optional."""

    def __init__(self, context: ListenerContext) -> None:
        self._context = context
        self.server = _import_xds()(context.node, context.features, context.config.host)
        context.follow_auth_mode(self.server.set_auth_mode)

    async def start(self) -> None:
        if (port := self._context.config.xds_port) is not None:
            self._context.publish("xds", await self.server.start(port))

    async def start_tls(self, certificate: ServerCertificate) -> None:
        context = self._context
        if (port := context.config.effective_xds_tls_port) is not None:
            address = await self.server.start_tls(port, certificate, context.port.handshakes)
            context.publish("xds_tls", address)

    async def stop(self) -> None:
        await self.server.stop()


class OperatorListener(Listener):
    """The listener for the operator's Unix socket in the data directory."""

    def __init__(self, context: ListenerContext, http: "HttpServer | None") -> None:
        from waypost._server.api.http_server.operators import OperatorServer

        self._config, self._problems = context.config, context.node.problems
        self.server = OperatorServer(context.node, context.addresses["native"], http)

    async def start(self) -> None:
        config = self._config
        try:
            await self.server.start(
                config.node.data_dir, is_default=config.native_port == NATIVE_PORT
            )
        except OSError as error:  # Some file systems do not support sockets.
            message = (
                f"Cannot create the operator socket ({error}). Pass --secret-file to admin "
                "commands."
            )
            log.warning("%s", message)
            self._problems.add_permanent(NodeProblem("ComponentDown", "warning", message, "socket"))

    async def stop(self) -> None:
        self.server.stop()


class AgentListeners:
    """Passes the requests of agents to the other listeners. Implements ``AgentApis``."""

    def __init__(self, listeners: Sequence[Listener], open_ports: Container[str]) -> None:
        """Create the object. Both collections are the server's own, and change as it starts."""
        self._listeners, self._open_ports = listeners, open_ports

    def accept_tunnel(self, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:
        return self._running(HttpListener, "http").server.accept_tunnel(agent, is_tls)

    def accept_xds_tunnel(self, agent: ForwardingAgent) -> asyncio.Protocol:
        for listener in self._listeners:
            if isinstance(listener, XdsListener):
                return listener.server.accept_tunnel(agent)
        raise Unavailable("This node does not serve xDS. Start the nodes with --xds-port.")

    async def answer_dns(
        self, request: AgentQuery, sender: str, scope: DnsScope | None
    ) -> AgentReply:
        return await self._running(DnsListener, "dns").server.answer_agent(request, sender, scope)

    def _running(self, kind: type[_L], port: str) -> _L:
        for listener in self._listeners:
            if isinstance(listener, kind) and port in self._open_ports:
                return listener
        raise Unavailable(
            "This node is starting or stopping, or the API that the agent needs is disabled. Start "
            "the nodes without '--without dns' and '--without consul'."
        )


def client_listeners(context: ListenerContext) -> list[Listener]:
    """Build the configured HTTP, Nacos, DNS and xDS listeners, in the order to start them."""
    config = context.config
    listeners = [] if config.http_port is None else http_listeners(context, config.http_port)
    if config.dns_port is not None and _is_enabled(config, "dns"):
        listeners.append(DnsListener(context, config.dns_port))
    if _has_xds(config):
        listeners.append(XdsListener(context))
    return listeners


def http_listeners(context: ListenerContext, port: int) -> list[Listener]:
    """Build the HTTP listener, plus the Nacos gRPC listener if the Nacos API is enabled."""
    if not context.config.nacos:
        return [HttpListener(context, port, None)]
    nacos = NacosListener(context)
    return [HttpListener(context, port, nacos.server), nacos]


def import_apis(config: ServerConfig) -> None:
    """Import the modules of the enabled APIs before the node starts.

    That reveals missing packages at startup. The Consul and Eureka APIs are large and often unused,
    so their first request imports them instead.
    """
    if _has_xds(config):
        _import_xds()
    if config.nacos:
        _import_nacos()
    modules = [] if config.dns_port is None else ["dns.server"]
    if config.http_port is not None:
        modules += _HTTP_MODULES
    for module in modules:
        if _is_enabled(config, module.partition(".")[0]):
            importlib.import_module(f"waypost._server.api.{module}")


def _is_enabled(config: ServerConfig, api: str) -> bool:
    return api not in config.without


def _has_xds(config: ServerConfig) -> bool:
    return config.xds_port is not None or config.xds_tls_port is not None


def _mounted_apis(context: ListenerContext, nacos: "NacosServer | None") -> "dict[str, AnyApi]":
    """Build the APIs that share the HTTP port, keyed by the first segment of their paths."""
    from waypost._server.api.http_server.disabled import DisabledApi, UnloadedApi

    config, registry = context.config, context.registry
    apis: dict[str, AnyApi] = {}
    for name, segment in _FIRST_SEGMENTS.items():
        message = f"The {name} API is disabled. Start the node without '--without {name}'."
        apis[segment] = DisabledApi(registry.unfiltered, message)

    def consul() -> "AnyApi":
        from waypost._server.api.consul.app import ConsulApi

        return ConsulApi(
            context.features, registry.unfiltered, context.advertised, config.datacenter
        )

    def eureka() -> "AnyApi":
        from waypost._server.api.eureka.app import EurekaApi

        return EurekaApi(context.features, registry.unfiltered)

    for name, build in ("consul", consul), ("eureka", eureka):
        if _is_enabled(config, name):
            module = f"waypost._server.api.{name}.app"
            apis[_FIRST_SEGMENTS[name]] = UnloadedApi(registry.unfiltered, module, build)
    if nacos is not None:
        from waypost._server.api.nacos.app import NacosApi

        apis["nacos"] = NacosApi(context.node, context.features, nacos.clients.view)
    else:
        message = "The Nacos API is disabled. Start the node with --nacos."
        apis["nacos"] = DisabledApi(registry.unfiltered, message)
    if _is_enabled(config, "prometheus"):
        from waypost._server.api.prometheus.app import PrometheusApi

        apis["prometheus"] = PrometheusApi(registry.unfiltered)
    return apis


def _import_nacos() -> None:
    """Import the Nacos API, or raise ``Rejected`` if a package is missing."""
    try:
        for module in ("app", "server"):
            importlib.import_module(f"waypost._server.api.nacos.{module}")
    except ModuleNotFoundError as error:
        raise Rejected(
            f"The Nacos API requires {error.name}, which is not installed. Run pip install "
            "'./waypost[server]', where ./waypost is your clone of the repository."
        ) from None


def _import_xds() -> "type[XdsServer]":
    require_xds()
    from waypost._server.api.xds.server import XdsServer

    return XdsServer
