"""A secured node for third-party clients, with TLS on every API."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import server_config
from tests.support.processes import Cli
from waypost._base.net.event_loop import new_event_loop
from waypost._server.app import ServerThread
from waypost._server.cluster.node_config import NodeConfig


class Secured:
    """A secured node. The identity ``shop`` may register itself and resolve only ``web``."""

    def __init__(self, directory: Path) -> None:
        self.cli = Cli(directory)
        self._data = str(directory / "data")
        node = NodeConfig(data_dir=self._data, must_be_secured=True)
        config = server_config(node, https_port=0, dns_port=0, api_options={"xds_tls_port": 0})
        self.thread = ServerThread(config, loop_factory=new_event_loop).start()
        self.node = self.thread.server
        self.https, self.ca = self.node.addresses["https"], str(directory / "ca.pem")
        Path(self.ca).write_text(self.operate("ca"))
        self.line = self.operate("allow", "shop", "--register", "shop", "--resolve", "web").strip()
        self.token = self.line.removeprefix("WAYPOST=").partition("@")[0]
        self._deploy = self.operate("allow", "deploy", "--register", "*")
        self.register("web", 8001)
        self.register("vault", 8002)

    def operate(self, *arguments: str) -> str:
        done = self.cli.run(*arguments, "--data-dir", self._data)
        assert done.code == 0, done
        return done.out

    def register(self, service: str, port: int, *more: str) -> None:
        where = ("--id", f"{service}-1", "--host", "127.0.0.1", "--port", str(port), "--ttl", "0")
        assert self.cli.run("register", service, *where, *more, server=self._deploy).code == 0


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Secured]:
    secured = Secured(tmp_path)
    yield secured
    secured.thread.stop()
