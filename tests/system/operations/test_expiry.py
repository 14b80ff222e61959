"""Expiry follows real time across leader changes, restarts, downtime and clock jumps."""

import shutil
import socket
import time
from itertools import chain

import pytest

from tests.support.etcd import EtcdServer
from tests.support.processes import NodeProcess
from tests.support.waiting import poll_until
from tests.system.operations.failures import Lab, restart, set_clock, with_fake_clocks
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import FrameReader, encode_frame

HOUR_S = 3_600
YEAR_S = 365 * 24 * HOUR_S


def jump(lab: Lab, node: NodeProcess, ahead_s: int) -> None:
    set_clock(node, ahead_s)

    def has_jumped() -> bool:
        wall_s = lab.request(node, "GET", "/api/v1/status").json()["wall_ms"] / 1000
        return bool(abs(wall_s - time.time() - ahead_s) < 60)

    poll_until(has_jumped)


def test_token_expires_in_real_time(lab: Lab) -> None:
    with_fake_clocks(lab)
    leader, follower, _ = nodes = lab.cluster()
    _, access = lab.run(leader, "allow", "ci", "--admin", "--expires", "2h")
    issued_s, token = time.monotonic(), parse_connection_string(access.strip()).token
    lab.sign_in(leader)

    def left_s(node: NodeProcess) -> float:
        """Return the lifetime that the node's welcome message gives the token."""
        host, port = node.address.split(":")
        with socket.create_connection((host, int(port))) as client:
            hello = wire.encode(wire.Hello(wire.PROTOCOL_VERSION, token=token))
            client.sendall(encode_frame(wire.HELLO, 1, hello))
            # Other frames can follow the response to the hello within the same chunk.
            chunks = iter(lambda: client.recv(1 << 16), b"")
            kind, _, body = next(chain.from_iterable(map(FrameReader(1 << 16).feed, chunks)))
        return wire.decode_welcome(body).token_left_ms / 1000 if kind == wire.WELCOME else 0

    def require_left(lifetime_s: float) -> None:
        ignored = {"SlowDisk", "ClockSkew"}
        for node in nodes:
            poll_until(lambda: lab.problems(node) - ignored == {"CredentialEnding"})  # noqa: B023
            latest_s = lifetime_s - (time.monotonic() - issued_s)
            assert latest_s - 20 < left_s(node) < latest_s + 1

    for ahead_s in (YEAR_S, -YEAR_S, 0):
        jump(lab, leader, ahead_s)
        require_left(2 * HOUR_S)

    set_clock(follower, YEAR_S)
    restart(follower)
    poll_until(
        lambda: (
            lab.run(leader, "cluster", "transfer", follower.name) and lab.leader() == follower.name
        )
    )
    require_left(2 * HOUR_S)
    jump(lab, follower, 0)
    lab.write(follower, 1)

    for node in nodes:
        node.kill()
    for node in nodes:
        set_clock(node, HOUR_S)
    restart(*nodes)
    require_left(HOUR_S)

    for node in nodes:
        node.kill()
    for node in nodes:
        set_clock(node, 3 * HOUR_S)
    restart(*nodes)
    poll_until(lambda: not any(map(left_s, nodes)))
    poll_until(lambda: "CredentialEnding" not in lab.problems(leader))


@pytest.mark.parametrize("setup", ["single", "restored", "etcd"])
def test_token_survives_a_boot_with_a_wrong_clock(lab: Lab, setup: str) -> None:
    with_fake_clocks(lab)
    node = lab.secured()
    if setup == "etcd":
        etcd = EtcdServer(lab.folder, "etcd")
        lab.cleanup.callback(etcd.stop)
        etcd.start()
        switch = "cluster", "switch", "--engine", "etcd", "--etcd", etcd.endpoint, "--anyway"
        assert lab.run(node, *switch)[0] == 0
    _, access = lab.run(node, "allow", "ci", "--expires", "2h")
    token = parse_connection_string(access.strip()).token
    backup, secret = str(lab.folder / "backup"), str(lab.folder / "secret")
    assert lab.run(node, "snapshot", "save", backup)[0] == 0
    node.kill()
    if setup == "restored":
        shutil.rmtree(node.directory)
        restore = "snapshot", "restore", backup, "--name", node.name, "--secret-file", secret
        assert lab.run(node, *restore, *lab.socket_of(node))[0] == 0
    lab.headers = {"Authorization": f"Bearer {token}"}

    set_clock(node, YEAR_S)
    restart(node)
    poll_until(lambda: "token-expired" in lab.request(node, "GET", "/api/v1/services").text)
    set_clock(node, 0)
    restart(node)

    poll_until(lambda: lab.request(node, "GET", "/api/v1/services").is_success)
    listed = lab.run(node, "list", "identities", "--json")[1]["identities"]
    (left_ms,) = (each["ends_in_ms"] for each in listed if each["name"] == "ci")
    assert HOUR_S < left_ms / 1000 < 2 * HOUR_S


def test_clock_jumps_affect_neither_backups_nor_leases(lab: Lab) -> None:
    with_fake_clocks(lab)
    backups = lab.folder / "backups"
    node = lab.single("--backup-dir", str(backups), "--backup-every", "1s")
    lab.register(node, "orders", ttl=600)

    for ahead_s in (YEAR_S, -YEAR_S):
        jump(lab, node, ahead_s)
        before = set(backups.glob("*.snap"))
        poll_until(lambda: set(backups.glob("*.snap")) - before)  # noqa: B023

        metrics = lab.request(node, "GET", "/metrics").text
        assert 0 <= float(metrics.rpartition("\nwaypost_backup_age_seconds ")[2].split()[0]) < 60
        assert not lab.problems(node) & {"BackupOverdue", "ServiceDown"}
