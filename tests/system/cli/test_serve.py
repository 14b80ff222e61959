"""Tests for ``waypost serve``."""

import json
import os
import re
import resource
import signal
import socket
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.ports import free_port, free_ports
from tests.support.processes import (
    FREE_API_PORTS,
    FREE_PORTS,
    Cli,
    NodeProcess,
    Process,
    Result,
    run_process,
)
from tests.support.terminal import start_on_terminal
from waypost._cli.options import with_secret
from waypost._server.pki.cluster_secret import generate_cluster_secret

STALL_S = 1.0
"""A node warns about a pause of this length."""


def register(server: str, name: str, instance_id: str = "i1") -> None:
    with waypost.connect(server, cache_dir=None) as registry:
        registry.register(name, id=instance_id, host="127.0.0.1", port=1, ttl=0)


def serve_on_terminal(cli: Cli, *options: str) -> Result:
    """Start a node on a terminal, and interrupt it once it has printed its banner."""
    with start_on_terminal(cli, "serve", *FREE_PORTS, *options) as terminal:
        terminal.wait_for_stdout("Press Ctrl-C to stop.")
        terminal.send_signal(signal.SIGINT)
        return terminal.wait()


def get(address: str, path: str) -> bytes:
    with urllib.request.urlopen(f"http://{address}{path}") as response:
        return bytes(response.read())


def test_ready_event_is_the_only_output(cli: Cli) -> None:
    with cli.serve() as node:
        pid = node.process.pid
        result = node.stop()

    ready = node.ready
    assert (result.code, result.out) == (0, "")
    assert "Traceback" not in result.err
    assert ready["event"] == "ready"
    assert ready["pid"] == pid
    assert (ready["node"], ready["engine"]) == ("local", "local")
    assert (ready["durable"], ready["data_dir"]) == (False, "")
    assert ready["native"].startswith("127.0.0.1:")
    assert ready["http"].startswith("127.0.0.1:")


@pytest.fixture(scope="module")
def running() -> Iterator[NodeProcess]:
    """Start a node for the tests that do not change it."""
    with NodeProcess(name="n1") as node:
        yield node


def test_apis_accept_requests_once_ready(cli: Cli, running: NodeProcess) -> None:
    assert cli.run("status", server=running.address).json["node"] == "n1"
    status = json.loads(get(running.http, "/api/v1/status"))

    assert status["node"] == "n1"


def test_sigint_stops_the_node_gracefully(cli: Cli) -> None:
    with cli.serve() as node:
        node.process.send_signal(signal.SIGINT)
        result = node.process.wait()

    assert result.code == 0
    assert "Traceback" not in result.err


def test_second_signal_ends_the_node_immediately(cli: Cli) -> None:
    with cli.serve() as node:
        node.process.pause()  # Both signals arrive before the node handles the first.
        node.process.send_signal(signal.SIGINT)
        node.process.send_signal(signal.SIGTERM)
        node.process.resume()
        result = node.process.wait()

    assert result.code in (128 + signal.SIGTERM, 128 + signal.SIGINT)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize(
    "waits", ["--join 127.0.0.1:1 --port 0", "--cluster local=127.0.0.1:{},b=127.0.0.1:1"]
)
def test_signal_ends_the_wait_for_other_nodes(
    cli: Cli, tmp_path: Path, number: int, waits: str
) -> None:
    arguments = [*waits.format(free_port()).split(), "--data-dir", str(tmp_path / "data")]
    with cli.start("serve", *FREE_API_PORTS, *arguments) as process:
        process.wait_for_stderr("Waiting for")
        process.send_signal(number)
        result = process.wait()

    assert result.code == 0
    assert "Stopped during startup" in result.err


def test_waiting_node_names_missing_peers_only_to_operators(cli: Cli, tmp_path: Path) -> None:
    address, secret = f"127.0.0.1:{free_port()}", tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    key = ("--secret-file", str(secret))
    cluster = ("--cluster", f"local={address},late=127.0.0.1:1", "--data-dir", str(tmp_path / "d"))
    forged = with_secret(address, str(secret)).replace("ffffffff", "00000000", 1)
    with cli.start("serve", *FREE_API_PORTS, *cluster, *key) as process:
        process.expect(
            lambda: "no cluster" in cli.run("status", *key, server=address).err, "the node listens"
        )
        operator = cli.run("status", *key, server=address)
        others = [cli.run("status", server=each).err for each in (address, forged)]

    assert "Waiting for late." in operator.err
    assert all("waiting for other nodes" in err and "late" not in err for err in others), others


def test_data_directory_of_another_user_is_explained(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Permissions do not apply to root, which runs the tests in CI.
    monkeypatch.setattr(
        os, "access", lambda path, _: Path(path).exists() and Path(path) != tmp_path
    )
    monkeypatch.setattr(os, "geteuid", lambda: 54321)

    refused = cli.run("serve", *FREE_PORTS, "--data-dir", str(tmp_path))

    assert f"belongs to the user {tmp_path.owner()}, but this node runs as 54321" in refused.err
    assert f"'chown -R 54321 {tmp_path}'" in refused.err


def test_sighup_is_ignored(cli: Cli) -> None:
    with cli.serve() as node:
        node.process.send_signal(signal.SIGHUP)
        node.process.wait_for_stderr("Ignoring SIGHUP")
        register(node.address, "web")
        result = node.stop()

    assert result.code == 0


def test_open_watches_do_not_block_the_shutdown(cli: Cli) -> None:
    with (
        cli.serve() as node,
        socket.create_connection(node.http.split(":")) as follower,
        cli.start("watch", server=node.address) as watch,
    ):
        assert watch.read_json()["event"] == "snapshot"
        follower.sendall(
            b"GET /api/v1/watch HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n"
        )
        assert follower.recv(4096)
        assert node.stop().code == 0


def test_banner_warns_about_memory_and_suggests_commands(cli: Cli) -> None:
    shown = serve_on_terminal(cli)

    assert shown.code == 0
    assert "in memory and is lost on restart. Use --data-dir" in shown.out
    for command in ("run web", "resolve web", "watch web"):
        assert f"  waypost {command}" in shown.out
    assert "--server 127.0.0.1:" in shown.out
    assert "(xDS)" not in shown.out


def test_banner_names_data_dir_and_xds_address(cli: Cli, tmp_path: Path) -> None:
    data = str(tmp_path / "data")

    shown = serve_on_terminal(cli, "--data-dir", data, "--with", "xds").out

    assert f"on disk in {data}" in shown
    assert re.search(r", 127\.0\.0\.1:\d+ \(xDS\)", shown)


def test_acknowledged_write_survives_a_kill(cli: Cli, tmp_path: Path) -> None:
    data = str(tmp_path / "data")
    with cli.serve("--data-dir", data) as node:
        assert node.ready["durable"] is True
        assert node.ready["data_dir"] == data
        register(node.address, "orders")
        node.kill()

    with cli.serve("--data-dir", data) as node:
        result = cli.run("resolve", "orders", server=node.address)

    assert [instance["id"] for instance in result.json["instances"]] == ["i1"]


def test_data_dir_in_use_is_refused(cli: Cli, tmp_path: Path) -> None:
    data = str(tmp_path / "data")
    with cli.serve("--data-dir", data) as node:
        second = cli.spawn("serve", *FREE_PORTS, "--data-dir", data)

        assert second.code == 64
        assert f"in use by process {node.process.pid}" in second.err
        assert len(second.err.splitlines()) == 1


@pytest.mark.parametrize(
    ("option", "api"),
    [
        ("--port", "native"),
        ("--http-port", "http"),
        ("--dns-port", "dns"),
    ],
)
def test_busy_port_error_names_holder_and_remedy(
    cli: Cli, running: NodeProcess, option: str, api: str
) -> None:
    port = running.ready[api].rpartition(":")[2]
    second = cli.spawn("serve", *FREE_PORTS, option, port)

    assert second.code == 71
    # On a busy machine, the node can report a stall while it starts.
    assert len([line for line in second.err.splitlines() if "loop stalled" not in line]) == 1
    assert f"127.0.0.1:{port}" in second.err
    assert f"{option} 0" in second.err
    if sys.platform == "linux":
        assert f"process {running.process.pid} " in second.err


@pytest.mark.parametrize(
    ("arguments", "missing"),
    [
        ("--host 0.0.0.0", "--data-dir"),
        ("--host registry.example", "--data-dir"),
        ("--host :: --data-dir {0}/new --join 10.0.0.1:8300", "--secret-file"),
        ("--data-dir {0}/new --cluster local=10.0.0.1:1,b=10.0.0.2:1", "--secret-file"),
        ("--data-dir {0}/open --host 10.1.2.3", "'waypost secure' first"),
    ],
)
def test_public_address_needs_security_or_insecure(
    cli: Cli, tmp_path: Path, arguments: str, missing: str
) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open" / "identity.json").write_text('{"cluster": "1", "node": "local", "nid": 1}')

    refused = cli.run("serve", *FREE_API_PORTS, *arguments.format(tmp_path).split())

    assert refused.code == 64
    assert missing in refused.err
    assert "--insecure" in refused.err
    assert len(refused.err.splitlines()) == 1


def test_new_public_registry_is_secured_and_stays_secured(cli: Cli, tmp_path: Path) -> None:
    data = tmp_path / "data"
    arguments = ("--host", "0.0.0.0", "--data-dir", str(data))
    for insecure in ((), ("--insecure",)):
        with cli.serve(*arguments, *insecure) as node:
            server = f"127.0.0.1:{node.address.rpartition(':')[2]}"
            assert cli.run("list", "services", server=server).code == 4
            assert cli.run("list", "services", "--data-dir", str(data)).code == 0
            result = node.stop()

    assert "Ignoring --insecure" in result.err


def test_secret_file_secures_a_new_registry_on_loopback(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(cli.run("cluster", "secret").out)
    secret = ("--secret-file", str(tmp_path / "secret"))

    with cli.serve(*secret, "--data-dir", str(tmp_path / "data")) as node:
        assert cli.run("list", "services", server=node.address).code == 4
        assert cli.run("list", "services", *secret, server=node.address).code == 0
        assert "need no token" not in node.stop().err


def test_first_node_restarts_after_its_registry_was_opened(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(cli.run("cluster", "secret").out)
    secret, data = ("--secret-file", str(tmp_path / "secret")), ("--data-dir", str(tmp_path / "d"))
    with cli.serve(*secret, *data) as node:
        for _ in "mixed", "open":
            assert cli.run("secure", "--back", *secret, server=node.address).code == 0

    with cli.serve(*data) as node:
        assert cli.run("list", "services", server=node.address).code == 0


def test_restore_warns_if_it_generates_a_new_secret(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(cli.run("cluster", "secret").out)
    secret, backup = ("--secret-file", str(tmp_path / "secret")), str(tmp_path / "backup")
    with cli.serve(*secret, "--data-dir", str(tmp_path / "data")) as node:
        assert cli.run("snapshot", "save", backup, *secret, server=node.address).code == 0
    restore = ("snapshot", "restore", backup, "--data-dir")

    assert "new cluster secret" in cli.run(*restore, str(tmp_path / "new")).err
    assert not cli.run(*restore, str(tmp_path / "same"), *secret).err


def test_finishing_a_rotation_asks_first(cli: Cli, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text(cli.run("cluster", "secret").out)
    data = f"--data-dir={tmp_path / 'data'}"
    with cli.serve(f"--secret-file={secret}", data):
        cli.run("cluster", "rotate", data)
        with start_on_terminal(cli, "cluster", "rotate", "--finish", data) as terminal:
            terminal.type("n\n")
            assert "old CA" in terminal.wait().err
        assert "previous fingerprint" in cli.run("status", data).out


def test_restore_warns_about_a_secret_from_before_rotation(cli: Cli, tmp_path: Path) -> None:
    (old := tmp_path / "secret").write_text(cli.run("cluster", "secret").out)
    data, backup = ("--data-dir", str(tmp_path / "data")), str(tmp_path / "backup")
    with cli.serve("--secret-file", str(old), *data):
        assert cli.run("cluster", "rotate", *data).code == 0
        assert cli.run("snapshot", "save", backup, *data).code == 0
        connection = cli.run("allow", "orders", *data).out.strip()

    def restore(name: str, secret: Path) -> Result:
        files = ("--data-dir", str(tmp_path / name), "--secret-file", str(secret))
        return cli.run("snapshot", "restore", backup, *files)

    assert "different secret" in restore("stale", old).err
    current = restore("current", tmp_path / "data/keys/cluster-secret")
    assert not current.err
    assert connection.rpartition("#")[2] == current.json["fingerprint"]


def test_open_registry_with_a_secret_stays_open_and_warns(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(cli.run("cluster", "secret").out)
    options = ("--secret-file", str(tmp_path / "secret"), "--data-dir", str(tmp_path / "data"))
    for insecure in (("--insecure",), ()):
        with cli.serve(*options, *insecure) as node:
            assert cli.run("list", "services", server=node.address).code == 0
            assert ("waypost secure --enforce" in node.stop().err) == (not insecure)


def test_secured_banner_suggests_the_allow_command(cli: Cli, tmp_path: Path) -> None:
    shown = serve_on_terminal(cli, "--host", "0.0.0.0", "--data-dir", f"{tmp_path}/my data")

    assert f"waypost allow orders --calls prices --data-dir '{tmp_path}/my data'" in shown.out


def test_insecure_option_opens_a_public_registry(cli: Cli) -> None:
    with cli.serve("--host", "0.0.0.0", "--insecure") as node:
        port = node.address.rpartition(":")[2]

        assert node.ready["native"].startswith("0.0.0.0:")
        assert cli.run("status", server=f"127.0.0.1:{port}").code == 0


def test_foreign_listen_address_is_refused(cli: Cli) -> None:
    arguments = (*FREE_PORTS, "--host", "192.0.2.1", "--insecure")

    refused = cli.spawn("serve", *arguments)

    assert refused.code == 71
    assert "not an address of this machine" in refused.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--accept-data-loss",), "--data-dir"),
        (("--name", "Not A Name"), "not a valid node name"),
        (("--port", "65536"), "65535"),
        (("--dns-ttl", "orders=never"), "whole seconds"),
        (("--dns-forward", "resolver.example"), "IP address"),
        (("--without", "dsn"), "Unknown API 'dsn'"),
        (("--without", "consul"), "disabled unless --with names it"),
        (("--with", "dns"), "enabled by default"),
    ],
)
def test_invalid_configuration_is_refused(
    cli: Cli, arguments: tuple[str, ...], message: str
) -> None:
    # The name is validated after the command has installed its signal handlers.
    run = cli.spawn if "--name" in arguments else cli.run
    refused = run("serve", *FREE_PORTS, *arguments)

    assert refused.code == 64
    assert message in refused.err
    assert len(refused.err.splitlines()) == 1


def test_port_of_two_listeners_names_both_options(cli: Cli, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(generate_cluster_secret())
    port, data = str(free_port()), str(tmp_path / "data")
    ports = *FREE_PORTS, "--with", "xds", "--xds-port", port, "--xds-tls-port", port

    refused = cli.spawn("serve", *ports, "--secret-file", str(secret), "--data-dir", data)

    assert refused.code == 71
    assert f"port {port} for both --xds-port and --xds-tls-port" in refused.err


def test_uncreatable_data_dir_is_reported(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")

    refused = cli.spawn("serve", *FREE_PORTS, "--data-dir", str(tmp_path / "file" / "data"))

    assert refused.code == 71
    assert "--data-dir" in refused.err


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_disk_failure_exits_with_70(cli: Cli, tmp_path: Path) -> None:
    with cli.serve("--data-dir", str(tmp_path / "data")) as node:
        fail_writes_of(node.process)
        with cli.start("register", "a", "--port", "1", server=node.address) as provider:
            result = node.process.wait()

    assert provider.out == ""  # The registration was never acknowledged.
    assert result.code == 70
    assert "Traceback" not in result.err
    assert (
        sum(line.startswith("waypost: The node is exiting. ") for line in result.err.split("\n"))
        == 1
    )


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_disk_failure_exits_although_stderr_is_full(cli: Cli, tmp_path: Path) -> None:
    arguments = "serve", *FREE_PORTS, "--data-dir", str(tmp_path / "data"), "-v"
    reader, writer = os.pipe()
    with open(reader), open(writer, "w") as stderr, cli.start(*arguments, stderr=stderr) as node:
        address = node.read_json()["native"]
        fail_writes_of(node)
        fill(Path(f"/proc/{node.pid}/fd/2"))
        with cli.start("register", "a", "--port", "1", server=address):
            assert node.wait().code == 70


def test_internal_error_exits_with_traceback_and_remedy() -> None:
    code = (
        "from waypost._cli.serve.command import _die\n"
        "try: 1/0\nexcept ArithmeticError as e: _die(e)"
    )

    result = run_process([sys.executable, "-c", code])

    assert result.code == 70
    assert "ZeroDivisionError" in result.err
    assert "Restart it" in result.err.splitlines()[-1]


def fail_writes_of(node: Process) -> None:
    resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (1, 1))


def fill(pipe: Path) -> None:
    """Write to a pipe until a single byte more would block."""
    writer = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    try:
        for size in (4096, 1):
            try:
                while True:
                    os.write(writer, b"x" * size)
            except BlockingIOError:
                pass
    finally:
        os.close(writer)


@pytest.mark.parametrize("quiet", ["true", "false"])
def test_file_sets_the_log_level(cli: Cli, tmp_path: Path, quiet: str) -> None:
    (file := tmp_path / "waypost.toml").write_text(f"quiet = {quiet}")
    with cli.serve("--config", str(file), "--data-dir", str(tmp_path / "data")) as node:
        assert ("INFO" in node.stop().err.upper()) == (quiet == "false")


@pytest.mark.parametrize("name", ["", "a" * 65])
def test_secured_node_refuses_a_malformed_name(cli: Cli, tmp_path: Path, name: str) -> None:
    (file := tmp_path / "waypost.toml").write_text(f'name = "{name}"')
    data_dir = tmp_path / "data"

    result = cli.run("serve", "--config", str(file), "--secured", "--data-dir", str(data_dir))

    assert "is not a valid node name" in result.err
    assert not (data_dir / "keys").exists()


def test_log_lines_start_with_utc_time_and_level(cli: Cli) -> None:
    with cli.serve("-v") as node:
        node.process.pause()
        time.sleep(STALL_S)
        node.process.resume()
        node.process.wait_for_stderr("stalled")
        result = node.stop()

    for line in result.err.splitlines():
        assert line[10] == "T"
        assert line[23] == "Z"
        assert line.split()[1] in ("DEBUG", "INFO", "WARNING")


def test_reachable_node_is_named_after_its_machine(cli: Cli) -> None:
    with cli.serve("--host", "0.0.0.0", "--insecure") as node:
        assert node.ready["node"] == socket.gethostname().partition(".")[0].lower()


def test_node_keeps_the_name_in_its_data_dir(cli: Cli, tmp_path: Path) -> None:
    with cli.serve("--data-dir", str(tmp_path / "data"), "--name", "first"):
        pass
    with cli.serve("--data-dir", str(tmp_path / "data")) as node:
        assert node.ready["node"] == "first"


def test_new_nodes_with_different_secrets_name_the_cause(cli: Cli, tmp_path: Path) -> None:
    members = "a=127.0.0.1:{},b=127.0.0.1:{}".format(*free_ports(2))

    def serve(name: str) -> tuple[str, ...]:
        (secret := tmp_path / f"{name}.secret").write_text(cli.run("cluster", "secret").out)
        files = ("--data-dir", str(tmp_path / name), "--secret-file", str(secret))
        return "serve", *FREE_API_PORTS, "--name", name, "--cluster", members, *files

    with cli.start(*serve("a")), cli.start(*serve("b")) as second:
        second.wait_for_stderr("different cluster secret")


def test_misspelled_variable_gets_a_warning(cli: Cli) -> None:
    cli.env["WAYPOST_SERVE_DATA_DRI"] = "data"

    assert "WAYPOST_SERVE_DATA_DIR" in cli.spawn("serve", "--port", "invalid").err
