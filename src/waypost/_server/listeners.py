"""The listeners of a server: one class per API, all with the interface of ``Listener``.

A listener builds its API's server from the configuration and records the addresses it binds. A
server imports the enabled APIs when it starts, and never loads or needs the others.
"""

import asyncio
import importlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from waypost._base import extensions
from waypost._base.net.host_port import join_host_port, split_host_port
from waypost._base.protocol.access.credentials import AuthMode
from waypost._base.protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._base.protocol.problems import NodeProblem
from waypost._server.api.native.server import NativeServer
from waypost._server.config import NATIVE_PORT, ServerConfig
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.features.container import Features
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.registry.namespaces import DnsScope
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.transport.port import NativePort
from waypost.errors import Unavailable
lazy from waypost._server.api.dns.server import DnsServer
lazy from waypost._server.api.http_server.app import AnyApi, DisabledApi
lazy from waypost._server.api.http_server.dispatcher import ApiDispatcher, Proxies
lazy from waypost._server.api.http_server.hosts import Hosts, names_of_this_machine
lazy from waypost._server.api.http_server.operators import OperatorServer
lazy from waypost._server.api.http_server.server import HttpServer
lazy from waypost._server.api.prometheus.app import PrometheusApi
lazy from waypost._server.api.rest.app import RestApi

log = logging.getLogger("waypost.server")

_HTTP_MODULES: Final = ("http_server.server", "http_server.operators", "rest.app", "prometheus.app")
_NOT_RUNNING: Final = "This node is starting or stopping. Try another node."


class ListenerContext(msgspec.Struct, frozen=True):
    """The server state that is shared by all listeners. It also implements ``AgentApis``."""

    config: ServerConfig
    node: Node
    registry: NodeRegistry
    features: Features

    # The native-protocol port, which also holds the TLS handshake queue that all listeners share.
    port: NativePort

    addresses: dict[str, str]  # The `host:port` of each open port, by name.

    # The listeners of the APIs that `--with` has enabled, by name.
    extensions: Mapping[str, ExtensionListener]

    listeners: Sequence[Listener]  # The listeners that the server has started and not yet stopped.

    @property
    def advertised(self) -> str:
        """The native address to give to consumers, which is never a wildcard address."""
        settings = self.node.settings
        host, port = split_host_port(settings.address or self.addresses["native"])
        return join_host_port(settings.public_host or host, port)

    def publish(self, name: str, address: tuple[str, int]) -> None:
        self.addresses[name] = join_host_port(*address)

    def follow_auth_mode(self, set_mode: Callable[[AuthMode], None]) -> None:
        """Call ``set_mode`` now, and again whenever the security mode or an identity changes."""

        def notify() -> None:
            set_mode(self.node.catalog.mode)

        self.node.on_new_access.append(notify)
        notify()

    def running[L: Listener](self, kind: type[L], port: str) -> L:
        """Return a listener that has opened its port, or raise ``Unavailable``."""
        for listener in self.listeners:
            if isinstance(listener, kind) and port in self.addresses:
                return listener
        raise Unavailable(_NOT_RUNNING)

    def accept_tunnel(self, api: str, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:
        if api not in self.extensions:
            raise Unavailable(_disabled_message(api, self.config))
        if self.extensions[api] not in self.listeners:
            raise Unavailable(_NOT_RUNNING)
        return self.extensions[api].accept_tunnel(agent, is_tls)

    async def answer_dns(
        self, request: AgentQuery, sender: str, scope: DnsScope | None
    ) -> AgentReply:
        if not _serves_dns(self.config):
            raise Unavailable("DNS is disabled. Start the nodes without '--without dns'.")
        server = self.running(DnsListener, "dns").server
        return await server.agent_queries.answer(request, sender, scope)


class Listener(ABC):
    @abstractmethod
    async def start(self) -> None:
        """Start listening. Raises ``OSError`` if the address is unavailable."""

    async def start_tls(self, certificate: ServerCertificate) -> None:  # noqa: B027 - optional
        """Open the TLS port, if any. The server calls this at most once, after ``start``."""

    @abstractmethod
    async def stop(self) -> None:
        """Close all ports and connections. The server calls this even if ``start`` has failed."""


class ExtensionListener(Listener):
    """The base class for the API of a folder in ``_compat/``.

    The server creates the listener before the node starts, so the constructor can refuse the
    configuration before any data is written. If the extension has a path, its listener starts after
    the HTTP listener.

    Attributes:
        ports: The listener's own plaintext ports by their options, for error messages.
        tls_ports: The same for TLS. Publish such a port as ``NAME_tls``.
        needs_certificate: Whether the user has configured a TLS port.
    """

    context: ListenerContext
    ports: Mapping[str, int | None] = {}
    tls_ports: Mapping[str, int | None] = {}
    needs_certificate = False

    def __init__(self, config: ServerConfig) -> None:
        self.config = config

    def attach(self, context: ListenerContext) -> None:
        """Receive the node and its features, before the node has caught up with its peers."""
        self.context = context

    def http_api(self) -> AnyApi:
        """Return the API for the extension's path on the HTTP port."""
        raise NotImplementedError

    def reserve(self, http_port: int) -> bool:  # noqa: ARG002
        """Reserve the ports derived from a free HTTP port. Return False if one is taken.

        For example, Nacos clients expect their gRPC port at the HTTP port plus 1000.
        """
        return True

    def release(self) -> None:
        """Close the reserved ports that are still unused."""

    def accept_tunnel(self, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:  # noqa: ARG002
        """Return the protocol for a connection that an agent has opened on the native port."""
        raise Unavailable("Agents cannot use this API. Send the request to a node.")

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass


class NativeListener(Listener):
    """The listener for the native protocol.

    The port is already open when this listener starts, because peers connect to the port while the
    node is joining the cluster.
    """

    def __init__(self, context: ListenerContext) -> None:
        self._context = context
        self.server = NativeServer(
            context.node, context.features, context, context.config.host, context.config.native_port
        )

    async def start(self) -> None:
        await self.server.start(self._context.port)
        clients = self._context.node.clients
        clients.on_move.append(self.server.move_clients)
        clients.on_rebalance.append(self.server.spread_clients)

    async def stop(self) -> None:
        await self.server.stop()


class HttpListener(Listener):
    def __init__(self, context: ListenerContext, port: int) -> None:
        self._context = context
        config = context.config
        registry = context.registry
        names = [*config.public_names, config.host, config.node.address, *names_of_this_machine()]
        dispatcher = ApiDispatcher(
            registry,
            RestApi(context.features, registry.unfiltered),
            _mounted_apis(context),
            Hosts(names, config.dns.domains),
            Proxies(config.proxy_from or ()),
        )
        context.follow_auth_mode(dispatcher.set_auth_mode)
        self.server = HttpServer(dispatcher, registry.files, config.host, port, self._reserve)

    def _reserve(self, port: int) -> bool:
        return all(extension.reserve(port) for extension in self._context.extensions.values())

    async def start(self) -> None:
        self._context.publish("http", await self.server.start())

    async def start_tls(self, certificate: ServerCertificate) -> None:
        context = self._context
        if (port := context.config.effective_https_port) is not None:
            address = self.server.start_tls(port, certificate, context.port.handshakes)
            context.publish("https", address)

    async def stop(self) -> None:
        for extension in self._context.extensions.values():
            extension.release()
        await self.server.stop()


class DnsListener(Listener):
    def __init__(self, context: ListenerContext, port: int) -> None:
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


class OperatorListener(Listener):
    """The listener for the operator's Unix socket in the data directory."""

    def __init__(self, context: ListenerContext, http: HttpServer | None) -> None:
        self._config = context.config
        self._problems = context.node.problems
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


def client_listeners(context: ListenerContext) -> list[Listener]:
    """Return the configured listeners of all APIs but the native one, in starting order."""
    config = context.config
    listeners = [] if config.http_port is None else http_listeners(context, config.http_port)
    if _serves_dns(config):
        listeners.append(DnsListener(context, config.dns_port or 0))

    # ``http_listeners`` has covered the extensions that have a path on the HTTP port.
    others = (
        listener
        for name, listener in context.extensions.items()
        if not extensions.apis()[name].path
    )
    return [*listeners, *others]


def http_listeners(context: ListenerContext, port: int) -> list[Listener]:
    """Return the HTTP listener, and the listeners of the extensions that share its port."""
    sharing = (
        listener for name, listener in context.extensions.items() if extensions.apis()[name].path
    )
    return [HttpListener(context, port), *sharing]


def load_apis(config: ServerConfig) -> dict[str, ExtensionListener]:
    """Import the enabled APIs, and return the listeners of the extensions by name.

    This reveals a missing package at the start. It also keeps every API working if another build
    is installed while the node runs.

    Raises:
        Rejected: An API needs a package that is not installed.
    """
    modules = ["dns.server"] if _serves_dns(config) else []
    if config.http_port is not None:
        for module in _HTTP_MODULES:
            api = module.partition(".")[0]
            if api not in config.without:
                modules.append(module)

    for module in modules:
        importlib.import_module(f"waypost._server.api.{module}")

    listeners = dict[str, ExtensionListener]()
    for name in config.apis:
        kind: type[ExtensionListener] = extensions.load(name, extensions.apis()[name].listener)
        listeners[name] = kind(config)
    return listeners


def _serves_dns(config: ServerConfig) -> bool:
    return config.dns_port is not None and "dns" not in config.without


def _disabled_message(name: str, config: ServerConfig) -> str:
    if (extension := extensions.apis().get(name)) is None:
        return "This node's build of Waypost lacks the requested API. Install the complete package."
    switch = ",".join((*config.apis, name))
    return f"The {extension.title} API is disabled. Start the nodes with '--with {switch}'."


def _mounted_apis(context: ListenerContext) -> dict[str, AnyApi]:
    """Build the APIs that share the HTTP port, keyed by the first segment of their paths."""
    config = context.config
    reads = context.registry.unfiltered
    apis: dict[str, AnyApi] = {}
    for name, extension in extensions.apis().items():
        if extension.path and name in context.extensions:
            apis[extension.path] = context.extensions[name].http_api()
        elif extension.path:
            apis[extension.path] = DisabledApi(reads, _disabled_message(name, config))

    if "prometheus" in config.without:
        message = "The Prometheus API is disabled. Start the node without '--without prometheus'."
        apis["prometheus"] = DisabledApi(reads, message)
    else:
        apis["prometheus"] = PrometheusApi(reads)
    return apis
