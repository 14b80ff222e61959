"""The status and the console show the problems of every member, within the reader's grants."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from tests.support.processes import Cli
from tests.support.secured import administer, allow, bearer, connection_string_for
from waypost._base.protocol.problems import NodeProblem
from waypost._server.features.diagnostics.node_reports import REPORT
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.runtime.problems import per_service

FULL = NodeProblem("DiskFull", "critical", "The disk is full.")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    (file := tmp_path / "secret").write_text(generate_cluster_secret())
    file.chmod(0o600)
    async with Cluster(tmp_path, secret_file=str(file)) as cluster:
        cluster.server_options["a"] = {"http_port": 0}
        await cluster.start()
        await administer(cluster.up["a"], "enforce")
        yield cluster


async def status(cli: Cli, cluster: Cluster, token: str = "") -> tuple[int, list[Any]]:
    server = connection_string_for(cluster.up["a"], token)
    result = await asyncio.to_thread(cli.run, "status", server=server)
    return result.code, [each for each in result.json["problems"] if each["kind"] != "SlowDisk"]


async def test_each_problem_appears_once_for_those_who_may_see_it(
    cli: Cli, cluster: Cluster
) -> None:
    a, b, _ = cluster.up.values()
    viewer = await allow(a, "viewer", viewer=True)
    limited = await allow(a, "web", resolve=("web",))
    assert await status(cli, cluster, viewer) == (0, [])

    b.node.problems.add(lambda: [FULL])
    b.node.problems.add(lambda: [NodeProblem("DnsRefused", "warning", "vault")], is_private=True)
    for server in cluster.up.values():
        server.node.problems.add_filtered(
            lambda shows, _: per_service(
                "ServiceDown",
                "warning",
                "",
                "{0} is down.",
                dict.fromkeys(filter(shows, ("web", "vault")), ""),
            )
        )

    public = [("On b: The disk is full.", ["b"]), ("web is down.", ["a", "b", "c"])]
    private = [("vault is down.", ["a", "b", "c"]), ("On b: vault", ["b"])]
    for token, expected in (viewer, public + private), (limited, public):
        code, problems = await status(cli, cluster, token)
        overview = await a.client.get("/api/v1/overview", headers=bearer(token))

        assert (code, problems[0]["severity"]) == (5, "error")
        assert sorted((each["message"], each["nodes"]) for each in problems) == sorted(expected)
        shown = overview.json()["status"]["problems"]
        assert [each for each in shown if each["kind"] != "SlowDisk"] == problems

    assert (
        'waypost_problems{kind="DiskFull"} 0'
        in (await a.client.get("/metrics", headers=bearer(viewer))).text
    )


async def test_silent_member_is_named_without_a_long_wait(cli: Cli, cluster: Cluster) -> None:
    async def hang(_: bytes) -> bytes:
        return await asyncio.Future[bytes]()

    cluster.up["c"].node.peers.channel(REPORT, hang)
    began_s = time.monotonic()
    _, problems = await status(cli, cluster)

    assert time.monotonic() - began_s < 3  # That is the usual timeout of a call to a peer.
    assert [(each["kind"], each["subject"]) for each in problems] == [("MemberDown", "c")]
