"""A drain names the nodes whose watchers it could not ask, and does not wait for them."""

import asyncio
import json

import pytest

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import REPLICATED, on
from waypost._cli import output
from waypost._cli.main import commands
from waypost._server.cluster import peer_nodes
from waypost.errors import Unavailable

DEADLINE_S = 300
"""Longer than the timeout of a test, so a drain that waits for its deadline fails the test."""


@on(REPLICATED)
async def test_drain_names_a_disconnected_member(
    faulty: Cluster,
    service: str,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    name = faulty.leader_or_any()
    isolated = faulty.after(name)
    links = faulty.up[isolated].node.peers
    assert isinstance(links, peer_nodes.Cluster)
    arguments = ["drain", service, "o1", "--server", faulty.addresses[name]]

    # Open the HTTP API first, because its imports block the loop during a client's handshake.
    async with faulty.http(name) as http, faulty.client(name) as provider:
        registration = await provider.register(service, port=80, id="o1")
        try:
            await links.peers.close()  # The node keeps running, and keeps its lease in etcd.
            await wait_until(lambda: isolated not in faulty.up[name].node.peers.builds())

            drained = await registration.drain(DEADLINE_S)
            response = await http.post(f"/services/{service}/instances/o1/drain")
            code = await asyncio.to_thread(
                commands.main, arguments, "waypost", standalone_mode=False
            )
        finally:
            await faulty.kill(isolated)

    printed = capsys.readouterr()
    assert (drained.watchers, drained.unseen, drained.unreached) == (0, 0, (isolated,))
    assert f"unreachable nodes ({isolated}) could not confirm the drain of" in caplog.text
    text = output.confirmation_text(drained.watchers, drained.unseen, drained.unreached)
    assert text.endswith(f"not counting those on unreachable nodes ({isolated})")
    assert response.json()["unreached"] == [isolated]
    assert (code, json.loads(printed.out)["unreached"]) == (5, [isolated])
    assert f"Watchers on unreachable nodes ({isolated})" in printed.err


@on(REPLICATED)
async def test_drain_names_a_member_that_fails_the_request(
    cluster: Cluster, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("The node has no quorum.")

    name, failing = cluster.names[:2]
    monkeypatch.setattr(cluster.up[failing].node, "barrier", fail)
    async with cluster.client(name) as provider:
        registration = await provider.register(service, port=80, id="o1")

        drained = await registration.drain(DEADLINE_S)

    assert (drained.watchers, drained.unseen, drained.unreached) == (0, 0, (failing,))
