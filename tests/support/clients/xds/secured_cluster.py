"""Three secured nodes, and real xDS clients that connect to them."""

import contextlib
import functools
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Self

from tests.support.clients.xds.programs import GRPC_CLIENTS, Envoy, GrpcClient
from tests.support.extensions import enabled_apis
from tests.support.ports import free_ports
from tests.support.processes import Cli, NodeProcess, Process

NAME = "registry.invalid"
"""A name that the certificates of all nodes cover."""
HOSTS = {"a": "127.0.0.2", "b": "127.0.0.3", "c": "127.0.0.4"}


class SecuredCluster(contextlib.ExitStack):
    """The nodes a, b and c. A ``with`` block starts them, and kills them and their agents.

    The clients use the identity ``shop``, which may resolve every service. The nodes serve
    ``apis``, which are those of the test's marker by default.
    """

    def __init__(self, directory: Path, *options: str, apis: Sequence[str] = ()) -> None:
        super().__init__()
        self.directory, self.cli = directory, Cli(directory)
        self._secret = directory / "secret"
        self._secret.touch(0o600)
        self._secret.write_text(self.cli.run("cluster", "secret").out)
        self.xds_port, self.xds_tls_port, self.https_port, *ports = free_ports(6)
        addresses = {name: f"{HOSTS[name]}:{port}" for name, port in zip(HOSTS, ports, strict=True)}
        members = ",".join(f"{name}={address}" for name, address in addresses.items())
        options += ("--cluster", members, "--secret-file", str(self._secret), "--public-name", NAME)
        self._apis = apis or enabled_apis()
        options += ("--https-port", str(self.https_port), "--with", ",".join(self._apis))
        if "xds" in self._apis:
            options += ("--xds-port", str(self.xds_port), "--xds-tls-port", str(self.xds_tls_port))
        self.nodes = {
            name: NodeProcess(
                *options, "--host", HOSTS[name], name=name, directory=directory / name, address=at
            )
            for name, at in addresses.items()
        }
        self.xds_tls = [f"{host}:{self.xds_tls_port}" for host in HOSTS.values()]
        self.agents: dict[str, Process] = {}
        self.ca = directory / "ca.pem"
        self.admin = self.shop = ""
        """The connection strings of an admin and of the clients."""

    def __enter__(self) -> Self:
        try:
            for node in self.nodes.values():
                self.callback(node.kill)
                node.begin()
            for node in self.nodes.values():
                node.wait_ready()
            self.admin = self.nodes["a"].address
            self.admin = self.allow("admin", "--admin", "--secret-file", str(self._secret))
            self.shop = self.allow("shop", "--resolve", "*/*")
            self.ca.write_text(self.run("ca"))
        except BaseException:
            self.close()
            raise
        return self

    @property
    def token(self) -> str:
        """The token of ``shop``."""
        return self.shop.partition("@")[0]

    def run(self, *arguments: str) -> str:
        """Run a command as the admin, and return its output."""
        result = self.cli.run(*arguments, server=self.admin)
        assert result.code == 0, result
        return result.out

    @contextlib.contextmanager
    def without(self, name: str) -> Generator[None]:
        """Let the admin's commands avoid a node, so that they do not wait for it."""
        admin, address = self.admin, self.nodes[name].address
        self.admin = admin.replace(f"{address},", "").replace(f",{address}", "")
        try:
            yield
        finally:
            self.admin = admin

    def allow(self, name: str, *options: str) -> str:
        """Create an identity, and return its connection string."""
        return self.run("allow", name, *options).strip().removeprefix("WAYPOST=")

    def register(self, service: str, id_: str, port: int, *options: str) -> None:
        """Register a permanent instance on loopback."""
        where = "--id", id_, "--host", "127.0.0.1", "--port", str(port)
        self.run("register", service, *where, "--ttl", "0", *options)

    def start_agent(
        self, name: str, default_token: str, *more: str, namespace: str = ""
    ) -> dict[str, str]:
        """Start an agent, and return the addresses of its APIs."""
        file = self.directory / f"{name}.token"
        file.touch(0o600)
        file.write_text(default_token)
        options = ["--name", name, "--default-token-file", str(file), *more]
        options += ["--http-port", "0", "--dns-port", "0"]
        options += ["--xds-port", "0"] if "xds" in self._apis else []
        own = self.allow(name, "--agent", name, "--namespace", namespace)
        agent = self.cli.start("agent", *options, server=own)
        self.agents[name] = agent
        ready: dict[str, str] = self.enter_context(agent).read_json()
        return ready

    @functools.cached_property
    def agent(self) -> dict[str, str]:
        """The addresses of an agent that lends the token of ``shop``. It starts on first use."""
        return self.start_agent("machine", self.shop)

    def grpc_client(self, kind: str, service: str) -> GrpcClient:
        """Return one of ``GRPC_CLIENTS``, which connects through the agent."""
        return GRPC_CLIENTS[kind](self.directory / kind, [self.agent["xds"]], f"xds:///{service}")

    def envoy(self, service: str, api: str = "DELTA_GRPC") -> Envoy:
        """Return an Envoy that connects to the nodes with TLS and a token."""
        directory = self.directory / "envoy"
        return Envoy(directory, self.xds_tls, service, api, ca=self.ca, token=self.token)
