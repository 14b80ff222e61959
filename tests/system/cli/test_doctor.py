"""Tests for ``waypost doctor``."""

import json
import socket
from pathlib import Path

import pytest

from tests.support.processes import Cli
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.native.wire import NodeStatus
from waypost._base.protocol.problems import NodeProblem
from waypost._cli.doctor.findings import Finding
from waypost._cli.doctor.machine import (
    FSYNCS,
    check_disk,
    file_system_of,
    judge_fsyncs,
    time_fsyncs,
)
from waypost._cli.doctor.members import Seen, judge_together, look, parse_members
from waypost.errors import Invalid


def status(name: str, **other: object) -> NodeStatus:
    fields: dict[str, object] = {
        "node": name,
        "version": "1.0",
        "cluster": "c1",
        "engine": "raft",
        "role": "leader" if name == "a" else "follower",
        "leader": "a",
        "epoch": 1,
        "revision": 9,
        "durable": True,
        "writable": True,
        "uptime_s": 1.0,
        "services": 0,
        "instances": 0,
        "sessions": 0,
        "connections": 0,
        "watchers": 0,
        "members": ["a", "b"],
        "cluster_version": 1,
        "problems": [],
        **other,
    }
    return NodeStatus(**fields)  # type: ignore[arg-type]


def report(name: str, **other: object) -> Seen:
    return Seen(name, "h:1", status(name, **other), None, 1.0)


def states(findings: list[Finding], check: str) -> list[str]:
    return [each.state for each in findings if each.check == check]


def test_consistent_members_are_rated_good() -> None:
    findings = judge_together([report("a"), report("b")])

    assert {each.state for each in findings} == {"good"}


@pytest.mark.parametrize(
    ("other", "check", "state"),
    [
        ({"cluster": "c2"}, "cluster", "bad"),
        ({"version": "0.9"}, "version", "poor"),
        ({"epoch": 2}, "epoch", "poor"),
        ({"leader": "b"}, "leader", "poor"),
        (
            {"problems": [NodeProblem("MemberDown", "error", "b cannot reach c")]},
            "health of b",
            "bad",
        ),
        ({"problems": [NodeProblem("SlowDisk", "warning", "b is slow")]}, "health of b", "poor"),
    ],
)
def test_inconsistent_member_gets_a_finding_and_a_remedy(
    other: dict[str, object], check: str, state: str
) -> None:
    findings = judge_together([report("a"), report("b", **other)])

    (finding,) = [each for each in findings if each.check == check]
    assert finding.state == state
    assert "b" in finding.what
    assert finding.remedy


def test_cluster_without_leader_is_rated_bad() -> None:
    findings = judge_together([report("a", leader=""), report("b", leader="")])

    assert states(findings, "leader") == ["bad"]


def test_nothing_is_concluded_about_a_silent_member() -> None:
    silent = Seen("b", "h:2", unready_reason="no response")

    findings = {each.check: each for each in judge_together([report("a", leader=""), silent])}

    assert (findings["version"].state, findings["version"].what) == ("note", "1.0, unknown on b")
    assert "The state of b is unknown." in findings["leader"].what


def test_registry_on_etcd_needs_no_leader() -> None:
    findings = judge_together([report("a", engine="etcd", leader="")])

    assert {each.state for each in findings} == {"good", "note"}


def test_no_cluster_findings_when_no_node_responds() -> None:
    assert judge_together([Seen("a", "h:1", unready_reason="no response")]) == []


def test_members_are_parsed_with_or_without_names() -> None:
    assert parse_members("a=10.0.0.1:1, b=[::1]:2") == {
        "a": Address("10.0.0.1", 1),
        "b": Address("::1", 2),
    }
    assert parse_members("h:1,h:2") == {"h:1": Address("h", 1), "h:2": Address("h", 2)}
    with pytest.raises(Invalid):
        parse_members("a=,b=")


@pytest.mark.parametrize(
    ("durations", "state"),
    [([1.0] * 100, "good"), ([1.0] * 98 + [30, 40], "poor"), ([200.0], "bad")],
)
def test_disk_is_rated_by_its_slowest_syncs(durations: list[float], state: str) -> None:
    assert judge_fsyncs(durations).state == state


def test_timing_syncs_leaves_no_files(tmp_path: Path) -> None:
    durations = time_fsyncs(tmp_path)

    assert len(durations) == FSYNCS
    assert durations == sorted(durations)
    assert list(tmp_path.iterdir()) == []


def test_unwritable_disk_is_rated_bad() -> None:
    findings = check_disk(Path("/proc/self"))

    assert states(findings, "fsync") == ["bad"]


def test_file_system_is_that_of_the_longest_mount(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(f"d / ext4 rw 0 0\nt {tmp_path} tmpfs rw 0 0\nx {tmp_path}/deep xfs rw 0 0\n")

    assert file_system_of(tmp_path / "data", mounts) == "tmpfs"
    assert file_system_of(Path("/elsewhere"), mounts) == "ext4"
    assert file_system_of(tmp_path, tmp_path / "none") == ""


def test_exit_code_matches_findings_for_a_running_node(cli: Cli, tmp_path: Path) -> None:
    with cli.serve("--data-dir", str(tmp_path / "data")) as node:
        result = cli.run(
            *("doctor", "--data-dir", str(tmp_path / "data"), "--cluster", node.address),
        )

    findings = {each["check"]: each for each in result.json["findings"]}
    assert findings["member local"]["state"] in ("good", "poor")
    assert findings["leader"]["what"] == "local"
    assert findings["calls"]["state"] == "note"
    assert str(node.process.pid) in findings["data"]["what"]
    bad = [each for each in result.json["findings"] if each["state"] == "bad"]
    assert (result.code, result.json["well"]) == ((5, False) if bad else (0, True))
    assert all(each["check"] in ("fsync", "space", "open files", "disk") for each in bad)


def test_unreachable_member_is_rated_bad(cli: Cli) -> None:
    result = cli.run("doctor", "--cluster", "a=127.0.0.1:1")

    assert result.code == 5
    (finding,) = [each for each in result.json["findings"] if each["check"] == "member a"]
    assert finding["state"] == "bad"
    assert "Start the node" in finding["remedy"]


async def test_silent_listener_is_not_taken_for_a_member() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = Address("127.0.0.1", server.getsockname()[1])
        # The server never accepts, so the connection stays in the backlog without a response.
        result = await look("a", address, None)

    assert result.status is None
    assert "no handshake response" in result.unready_reason


def test_terminal_output_is_a_table_with_remedies(cli: Cli) -> None:
    shown = cli.show("doctor", "--cluster", "a=127.0.0.1:1")

    assert shown.code == 5
    assert "member a: Start the node" in " ".join(shown.out.split())
    with pytest.raises(json.JSONDecodeError):
        json.loads(shown.out)
