"""Starting and stopping the listeners of a server."""

import socket
from pathlib import Path

import pytest

from tests.support.ports import free_port
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.config import HTTPS_PORT, ServerConfig
from waypost._server.listeners import DnsListener

pytestmark = pytest.mark.slow


def listening(server: Server) -> set[str]:
    """Return the names of the server's ports that still accept connections."""
    names = set()
    for name, address in server.addresses.items():
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", int(address.rpartition(":")[2]))) == 0:
                names.add(name)
    return names


@pytest.mark.parametrize(
    ("option", "started"),
    [
        ("http_port", {"native"}),
        ("dns_port", {"native", "http"}),
        ("https_port", {"native", "http", "dns"}),
    ],
)
async def test_failed_start_releases_ports_and_data_directory(
    tmp_path: Path, option: str, started: set[str]
) -> None:
    node = NodeConfig(data_dir=str(tmp_path), must_be_secured=True)
    options = "native_port", "http_port", "dns_port", "https_port"
    ports = {each: free_port() for each in options}
    with socket.create_server(("127.0.0.1", 0)) as taken:
        server = Server(ServerConfig(node=node, **ports | {option: taken.getsockname()[1]}))
        with pytest.raises(OSError, match="in use"):
            await server.start()

    assert started <= server.addresses.keys()
    assert listening(server) == set()
    assert not any(path.is_socket() for path in tmp_path.iterdir())
    restarted = Server(ServerConfig(node=node, **ports))
    await restarted.start()
    await restarted.stop()


async def test_listener_that_fails_to_stop_does_not_keep_others_open(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    stop = DnsListener.stop

    async def stop_and_fail(listener: DnsListener) -> None:
        await stop(listener)
        raise RuntimeError

    monkeypatch.setattr(DnsListener, "stop", stop_and_fail)
    server = Server(
        ServerConfig(native_port=free_port(), http_port=free_port(), dns_port=free_port())
    )
    await server.start()
    assert listening(server) >= {"native", "http", "dns"}

    await server.stop()

    assert listening(server) == set()
    assert "DnsListener failed to stop" in caplog.text


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (ServerConfig(), None),
        (ServerConfig(https_port=9443), 9443),
        (ServerConfig(host="0.0.0.0"), HTTPS_PORT),
        (ServerConfig(host="0.0.0.0", http_port=0), 0),
        (ServerConfig(host="0.0.0.0", http_port=None), None),
    ],
)
def test_https_port_defaults_only_if_http_is_exposed(
    config: ServerConfig, expected: int | None
) -> None:
    assert config.effective_https_port == expected
