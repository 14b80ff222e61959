import json
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.ports import free_ports
from tests.support.processes import pause_process, resume_process
from tests.system.cli.programs import Result, Running, Terminal, World
from waypost._cli.options import with_secret
from waypost._server.pki.cluster_secret import generate_cluster_secret

FREE_PORTS = ("--port", "0", "--http-port", "0", "--dns-port", "0")


def register(server: str, name: str, instance_id: str = "i1") -> None:
    with waypost.connect(server, cache_dir=None) as registry:
        registry.register(name, id=instance_id, host="127.0.0.1", port=1, ttl=0)


def get(address: str, path: str) -> bytes:
    with urllib.request.urlopen(f"http://{address}{path}") as response:
        return bytes(response.read())


def test_once_ready_it_says_so_in_exactly_one_line_of_json(world: World) -> None:
    with world.serving() as registry:
        pid = registry.process.pid
        ended = registry.stop()

    ready = registry.ready
    assert (ended.code, ended.out) == (0, "")
    assert "Traceback" not in ended.err
    assert ready["event"] == "ready"
    assert ready["pid"] == pid
    assert (ready["node"], ready["engine"]) == ("local", "local")
    assert (ready["durable"], ready["data_dir"]) == (False, "")
    assert ready["native"].startswith("127.0.0.1:")
    assert ready["http"].startswith("127.0.0.1:")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """A registry for the tests that leave it as it is."""
    with World(tmp_path_factory.mktemp("running")).serving("--name", "n1") as registry:
        yield registry


def test_both_apis_are_open_once_it_is_ready(world: World, running: Running) -> None:
    assert world.run("status", server=running.native).json["node"] == "n1"
    status = json.loads(get(running.ready["http"], "/api/v1/status"))

    assert status["node"] == "n1"


def test_an_interrupt_stops_it_gracefully_too(world: World) -> None:
    with world.serving() as registry:
        registry.send(signal.SIGINT)
        ended = registry.finish()

    assert ended.code == 0
    assert "Traceback" not in ended.err


def test_a_second_signal_ends_it_at_once(world: World) -> None:
    with world.serving() as registry:
        pause_process(registry.process.pid)  # so that both have come before either is looked at
        registry.send(signal.SIGINT)
        registry.send(signal.SIGTERM)
        resume_process(registry.process.pid)
        ended = registry.finish()

    assert ended.code in (128 + signal.SIGTERM, 128 + signal.SIGINT)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize(
    "waits", ["--join 127.0.0.1:1 --port 0", "--cluster local=127.0.0.1:{},b=127.0.0.1:1"]
)
def test_a_signal_ends_one_that_waits_for_its_cluster(
    world: World, tmp_path: Path, number: int, waits: str
) -> None:
    arguments = [*waits.format(free_ports(1)[0]).split(), "--data-dir", str(tmp_path / "data")]
    with world.running("serve", *FREE_PORTS[2:], *arguments) as registry:
        registry.wait_for_error("Waiting for")
        registry.send(number)
        ended = registry.finish()

    assert ended.code == 0
    assert "Stopped during startup" in ended.err


def test_waiting_node_names_its_missing_peers_only_to_operators(
    world: World, tmp_path: Path
) -> None:
    address, secret = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    key = ("--secret-file", str(secret))
    cluster = ("--cluster", f"local={address},late=127.0.0.1:1", "--data-dir", str(tmp_path / "d"))
    forged = with_secret(address, str(secret)).replace("ffffffff", "00000000", 1)
    with world.running("serve", *FREE_PORTS[2:], *cluster, *key) as registry:
        while "no cluster" not in (operator := world.run("status", *key, server=address)).err:
            assert registry.process.poll() is None
            time.sleep(0.05)
        others = [world.run("status", server=each).err for each in (address, forged)]

    assert "Waiting for late to start" in operator.err
    assert all("waiting for other nodes" in err and "late" not in err for err in others), others


def test_data_directory_of_another_user_is_explained(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Permissions do not apply to root, which runs the tests in CI.
    monkeypatch.setattr(
        os, "access", lambda path, _: Path(path).exists() and Path(path) != tmp_path
    )
    monkeypatch.setattr(os, "geteuid", lambda: 54321)

    refused = world.run("serve", "--data-dir", str(tmp_path))

    assert f"belongs to the user {tmp_path.owner()}, but this node runs as 54321" in refused.err
    assert f"'chown -R 54321 {tmp_path}'" in refused.err


def test_a_hangup_does_not_end_it(world: World) -> None:
    with world.serving() as registry:
        registry.send(signal.SIGHUP)
        registry.wait_for_error("Ignoring SIGHUP")
        register(registry.native, "web")
        ended = registry.stop()

    assert ended.code == 0


def test_a_client_that_follows_does_not_keep_it_from_stopping(world: World) -> None:
    with (
        world.serving() as registry,
        socket.create_connection(registry.ready["http"].split(":")) as follower,
        world.running("watch", server=registry.native) as watch,
    ):
        assert watch.line()["event"] == "snapshot"
        follower.sendall(
            b"GET /api/v1/watch HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n"
        )
        assert follower.recv(4096)
        assert registry.stop().code == 0


def test_on_a_terminal_it_says_what_it_keeps_and_what_to_paste(world: World) -> None:
    def stop(terminal: Terminal) -> None:
        terminal.wait_for("Press Ctrl-C to stop.")
        terminal.process.send_signal(signal.SIGINT)

    shown = world.on_a_terminal("serve", *FREE_PORTS, then=stop)

    assert shown.code == 0
    assert "in memory and is lost on restart. Use --data-dir" in shown.out
    for command in ("register web", "resolve web", "watch web"):
        assert f"  waypost {command}" in shown.out
    assert "--server 127.0.0.1:" in shown.out
    assert "(xDS)" not in shown.out


def test_on_a_terminal_it_says_where_it_keeps_its_data_and_where_xds_is(
    world: World, tmp_path: Path
) -> None:
    def stop(terminal: Terminal) -> None:
        terminal.wait_for("Press Ctrl-C to stop.")
        terminal.process.send_signal(signal.SIGINT)

    data = str(tmp_path / "data")
    arguments = ("serve", *FREE_PORTS, "--data-dir", data, "--xds-port", "0")

    shown = world.on_a_terminal(*arguments, then=stop).out

    assert f"on disk in {data}" in shown
    assert re.search(r", 127\.0\.0\.1:\d+ \(xDS\)", shown)


def test_with_a_data_dir_what_was_acknowledged_survives_a_kill(
    world: World, tmp_path: Path
) -> None:
    data = str(tmp_path / "data")
    with world.serving("--data-dir", data) as registry:
        assert registry.ready["durable"] is True
        assert registry.ready["data_dir"] == data
        register(registry.native, "orders")
        registry.send(signal.SIGKILL)
        registry.finish()

    with world.serving("--data-dir", data) as registry:
        found = world.run("resolve", "orders", server=registry.native)

    assert [instance["id"] for instance in found.json["instances"]] == ["i1"]


def test_a_data_dir_has_one_owner(world: World, tmp_path: Path) -> None:
    data = str(tmp_path / "data")
    with world.serving("--data-dir", data) as registry:
        second = world.spawn("serve", *FREE_PORTS, "--data-dir", data)

        assert second.code == 64
        assert f"in use by process {registry.process.pid}" in second.err
        assert len(second.err.splitlines()) == 1


@pytest.mark.parametrize(
    ("option", "api"),
    [
        ("--port", "native"),
        ("--http-port", "http"),
        ("--dns-port", "dns"),
    ],
)
def test_a_busy_port_names_its_holder_and_the_way_out(
    world: World, running: Running, option: str, api: str
) -> None:
    port = running.ready[api].rpartition(":")[2]
    others = {"--port", "--http-port", "--dns-port"} - {option}
    free = [word for each in sorted(others) for word in (each, "0")]
    second = world.spawn("serve", option, port, *free)

    assert second.code == 71
    assert len(second.err.splitlines()) == 1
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
def test_other_machines_reach_only_a_secured_registry_unless_it_is_told_to_be_open(
    world: World, tmp_path: Path, arguments: str, missing: str
) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open" / "identity.json").write_text('{"cluster": "1", "node": "local", "nid": 1}')

    refused = world.run("serve", *FREE_PORTS[2:], *arguments.format(tmp_path).split())

    assert refused.code == 64
    assert missing in refused.err
    assert "--insecure" in refused.err
    assert len(refused.err.splitlines()) == 1


def test_a_new_registry_that_others_reach_asks_everybody_for_a_token_and_goes_on_so(
    world: World, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    arguments = ("--host", "0.0.0.0", "--data-dir", str(data))
    for insecure in ((), ("--insecure",)):
        with world.serving(*arguments, *insecure) as registry:
            server = f"127.0.0.1:{registry.native.rpartition(':')[2]}"
            assert world.run("services", server=server).code == 4
            assert world.run("services", "--data-dir", str(data)).code == 0
            ended = registry.stop()

    assert "Ignoring --insecure" in ended.err


def test_secret_file_secures_a_new_registry_on_loopback(world: World, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(world.run("cluster", "secret").out)
    secret = ("--secret-file", str(tmp_path / "secret"))

    with world.serving(*secret, "--data-dir", str(tmp_path / "data")) as registry:
        assert world.run("services", server=registry.native).code == 4
        assert world.run("services", *secret, server=registry.native).code == 0
        assert "need no token" not in registry.stop().err


def test_first_node_restarts_after_its_registry_was_opened(world: World, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(world.run("cluster", "secret").out)
    secret, data = ("--secret-file", str(tmp_path / "secret")), ("--data-dir", str(tmp_path / "d"))
    with world.serving(*secret, *data) as registry:
        for _ in "mixed", "open":
            assert world.run("secure", "--back", *secret, server=registry.native).code == 0

    with world.serving(*data) as registry:
        assert world.run("services", server=registry.native).code == 0


def test_restore_warns_if_it_generates_a_new_secret(world: World, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(world.run("cluster", "secret").out)
    secret, backup = ("--secret-file", str(tmp_path / "secret")), str(tmp_path / "backup")
    with world.serving(*secret, "--data-dir", str(tmp_path / "data")) as registry:
        assert world.run("snapshot", "save", backup, *secret, server=registry.native).code == 0
    restore = ("snapshot", "restore", backup, "--data-dir")

    assert "new cluster secret" in world.run(*restore, str(tmp_path / "new")).err
    assert not world.run(*restore, str(tmp_path / "same"), *secret).err


def test_restore_warns_about_the_secret_from_before_a_rotation(
    world: World, tmp_path: Path
) -> None:
    (old := tmp_path / "secret").write_text(world.run("cluster", "secret").out)
    data, backup = ("--data-dir", str(tmp_path / "data")), str(tmp_path / "backup")
    with world.serving("--secret-file", str(old), *data):
        assert world.run("cluster", "rotate", *data).code == 0
        assert world.run("snapshot", "save", backup, *data).code == 0
        connection = world.run("allow", "orders", *data).out.strip()

    def restore(name: str, secret: Path) -> Result:
        files = ("--data-dir", str(tmp_path / name), "--secret-file", str(secret))
        return world.run("snapshot", "restore", backup, *files)

    assert "different secret" in restore("stale", old).err
    current = restore("current", tmp_path / "data/keys/cluster-secret")
    assert not current.err
    assert connection.rpartition("#")[2] == current.json["fingerprint"]


def test_open_registry_with_a_secret_stays_open_and_warns(world: World, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(world.run("cluster", "secret").out)
    options = ("--secret-file", str(tmp_path / "secret"), "--data-dir", str(tmp_path / "data"))
    for insecure in (("--insecure",), ()):
        with world.serving(*options, *insecure) as registry:
            assert world.run("services", server=registry.native).code == 0
            assert ("waypost secure --enforce" in registry.stop().err) == (not insecure)


def test_on_a_terminal_a_secured_registry_says_how_to_let_somebody_in(
    world: World, tmp_path: Path
) -> None:
    def stop(terminal: Terminal) -> None:
        terminal.wait_for("Press Ctrl-C to stop.")
        terminal.process.send_signal(signal.SIGINT)

    arguments = ("serve", *FREE_PORTS, "--host", "0.0.0.0", "--data-dir", f"{tmp_path}/my data")

    shown = world.on_a_terminal(*arguments, then=stop)

    assert f"waypost allow orders --data-dir '{tmp_path}/my data'" in shown.out


def test_told_to_be_open_it_is(world: World) -> None:
    with world.serving("--host", "0.0.0.0", "--insecure") as registry:
        port = registry.native.rpartition(":")[2]

        assert registry.native.startswith("0.0.0.0:")
        assert world.run("status", server=f"127.0.0.1:{port}").code == 0


def test_an_address_of_another_machine_cannot_be_listened_on(world: World) -> None:
    arguments = (*FREE_PORTS, "--host", "192.0.2.1", "--insecure")

    refused = world.spawn("serve", *arguments)

    assert refused.code == 71
    assert "not an address of this machine" in refused.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--memory", "--data-dir", "x"), "mutually exclusive"),
        (("--accept-data-loss",), "--data-dir"),
        (("--name", "Not A Name"), "not a valid node name"),
        (("--port", "65536"), "65535"),
        (("--dns-ttl", "orders=never"), "whole seconds"),
        (("--dns-forward", "resolver.example"), "IP address"),
        (("--without", "dsn"), "Unknown API 'dsn'"),
    ],
)
def test_a_configuration_that_cannot_be_is_refused(
    world: World, arguments: tuple[str, ...], message: str
) -> None:
    run = world.spawn if "--name" in arguments else world.run  # that is known when it starts
    refused = run("serve", "--http-port", "0", *arguments)

    assert refused.code == 64
    assert message in refused.err
    assert len(refused.err.splitlines()) == 1


def test_a_data_dir_that_cannot_be_made_is_told(world: World, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")

    refused = world.spawn("serve", "--data-dir", str(tmp_path / "file" / "data"))

    assert refused.code == 71
    assert "--data-dir" in refused.err


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_a_disk_that_fails_ends_it_at_once_with_a_code_of_its_own(
    world: World, tmp_path: Path
) -> None:
    with world.serving("--data-dir", str(tmp_path / "data")) as registry:
        fail_writes_of(registry)
        with world.running("register", "a", "--port", "1", server=registry.native) as provider:
            ended = registry.finish()
            registered = provider.process.poll()

    assert registered is None  # nothing was acknowledged
    assert ended.code == 70
    assert "Traceback" not in ended.err
    assert (
        sum(line.startswith("waypost: The node is exiting. ") for line in ended.err.split("\n"))
        == 1
    )


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_a_disk_that_fails_ends_it_although_nobody_reads_its_errors(
    world: World, tmp_path: Path
) -> None:
    with world.serving("--data-dir", str(tmp_path / "data"), "-v") as registry:
        fail_writes_of(registry)
        assert registry.process.stderr is not None
        fill(Path(f"/proc/{registry.process.pid}/fd/2"))
        with world.running("register", "a", "--port", "1", server=registry.native):
            assert registry.process.wait(20) == 70


def test_a_bug_in_the_log_ends_it_with_what_to_report() -> None:
    code = (
        "from waypost._cli.serve.command import _die\n"
        "try: 1/0\nexcept ArithmeticError as e: _die(e)"
    )

    ended = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False
    )

    assert ended.returncode == 70
    assert "ZeroDivisionError" in ended.stderr
    assert "Restart it" in ended.stderr.splitlines()[-1]


def fail_writes_of(registry: Running) -> None:
    resource.prlimit(registry.process.pid, resource.RLIMIT_FSIZE, (1, 1))


def fill(pipe: Path) -> None:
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


def test_its_log_is_one_line_per_event_with_the_time_in_utc(world: World) -> None:
    with world.serving("-v") as registry:
        pause_process(registry.process.pid)
        with (
            pytest.raises(TimeoutError),
            socket.create_connection(registry.native.split(":"), timeout=1.0) as idle,
        ):
            idle.recv(1)
        resume_process(registry.process.pid)  # it notices, and says, that it was stalled
        registry.wait_for_error("stalled")
        ended = registry.stop()

    for line in ended.err.splitlines():
        assert line[10] == "T"
        assert line[23] == "Z"
        assert line.split()[1] in ("DEBUG", "INFO", "WARNING")


def test_reachable_node_is_named_after_its_machine(world: World) -> None:
    with world.serving("--host", "0.0.0.0", "--insecure") as registry:
        assert registry.ready["node"] == socket.gethostname().partition(".")[0].lower()


def test_node_keeps_the_name_in_its_data_dir(world: World, tmp_path: Path) -> None:
    with world.serving("--data-dir", str(tmp_path / "data"), "--name", "first"):
        pass
    with world.serving("--data-dir", str(tmp_path / "data")) as registry:
        assert registry.ready["node"] == "first"


def test_new_nodes_with_different_secrets_name_the_cause(world: World, tmp_path: Path) -> None:
    members = "a=127.0.0.1:{},b=127.0.0.1:{}".format(*free_ports(2))

    def serve(name: str) -> tuple[str, ...]:
        (secret := tmp_path / f"{name}.secret").write_text(world.run("cluster", "secret").out)
        files = ("--data-dir", str(tmp_path / name), "--secret-file", str(secret))
        return "serve", *FREE_PORTS[2:], "--name", name, "--cluster", members, *files

    with world.running(*serve("a")), world.running(*serve("b")) as second:
        second.wait_for_error("different cluster secret")
