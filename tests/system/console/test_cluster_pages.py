"""Tests for what the Cluster and consensus pages and their routes say about a changing cluster."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from playwright.sync_api import Page, expect

from tests.support.browser import chromium
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import WAYPOST, NodeProcess, run_process
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import encode_frame


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Yield one member of a cluster of three."""
    with ClusterProcesses(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster.nodes["a"]


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with chromium() as page:
        yield page


def get(node: NodeProcess, path: str) -> Any:
    response = httpx2.get(f"http://{node.http}/api/v1/{path}", timeout=TIMEOUT_S)
    return response.raise_for_status().json()


def run(node: NodeProcess, *arguments: str) -> str:
    result = run_process([*WAYPOST, *arguments, "--server", node.address])
    return result.out + result.err


def wait_until_offered(node: NodeProcess, learner: NodeProcess) -> None:
    """Wait until a node tells its clients about a learner."""

    def is_offered() -> bool:
        with socket.create_connection(split_host_port(node.address), TIMEOUT_S) as link:
            hello = wire.Hello(wire.PROTOCOL_VERSION, "test", "")
            link.sendall(encode_frame(wire.HELLO, 1, wire.encode(hello)))
            return learner.address.encode() in link.recv(1 << 16)

    poll_until(is_offered, "the learner is offered to clients")


def test_switch_of_the_engine_leaves_no_uncommitted_write(node: NodeProcess, page: Page) -> None:
    page.goto(f"http://{node.http}/#/consensus")
    for engine in ("paxos", "raft"):
        assert json.loads(run(node, "cluster", "switch", "--engine", engine))["engine"] == engine

    def uncommitted() -> list[Any]:
        events = get(node, "consensus")["events"]
        return [each for each in events if each["kind"] == "write" and "committed_ms" not in each]

    poll_until(lambda: not uncommitted(), "no write is reported as uncommitted")
    expect(page.locator("main")).to_contain_text("When is a write committed?")
    expect(page.locator("main")).not_to_contain_text("may still be committed")


def test_page_judges_a_write_by_what_is_known_about_it(node: NodeProcess, page: Page) -> None:
    report = get(node, "consensus")
    status = get(node, "status")
    write = {"kind": "write", "node": "a", "round": 1, "time_ms": status["wall_ms"]}
    page.goto("about:blank")
    page.route("**/api/v1/consensus*", lambda route: route.fulfill(json=report))
    main = page.locator("main")

    timed = {"id": "1", "index": 1, "committed_ms": 2, "on_disk_ms": {"a": 2}, "members": ["a"]}
    pending = {"id": "2", "index": 10**6, "time_ms": status["wall_ms"] + 1000}
    report["events"] = [write | timed, write | pending]
    page.goto(f"http://{node.http}/#/consensus")
    expect(main).to_contain_text("may still be committed")

    # The leader dies and loses its trace. The earlier write is from a cluster of one.
    report["events"] = []
    expect(main).to_contain_text("when 1 of 1 members had stored it")
    expect(main).not_to_contain_text("node b")
    page.unroute_all(behavior="wait")


def test_killed_learner_stays_listed_until_it_returns(
    node: NodeProcess, page: Page, tmp_path: Path
) -> None:
    page.goto(f"http://{node.http}/#/cluster")
    row = page.get_by_role("row").filter(has_text="extra")
    options = "--join", node.address, "--learner"
    with NodeProcess(*options, name="extra", directory=tmp_path / "extra") as learner:
        expect(row).to_contain_text("learner")
        wait_until_offered(node, learner)

        learner.kill()
        expect(page.locator("main")).to_contain_text("Learner extra is not responding")
        expect(row).to_contain_text("away")
        expect(row).to_contain_text("does not vote")
        expect(page.locator(".tile", has_text="Members up")).to_contain_text("3 / 3")
        assert "Learner extra is not responding" in run(node, "status")
        assert "away" in run(node, "cluster", "status")

        learner.start()
        expect(row).to_contain_text("learner")
        expect(page.locator("main")).not_to_contain_text("Learner extra")

        # A learner that is stopped on purpose is not a problem.
        learner.stop()
        expect(row).to_have_count(0)
        assert "extra" not in run(node, "status")
