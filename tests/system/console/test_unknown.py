"""The console and the commands draw no conclusion about a node that has not responded."""

import re
from pathlib import Path

from playwright.sync_api import Locator, expect

from tests.support.browser import chromium, faults_of
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import Cli, NodeProcess


def kill_and_look(a: NodeProcess, b: NodeProcess, c: NodeProcess) -> None:
    with chromium() as page:

        def tile(heading: str) -> Locator:
            return page.locator(".tile", has_text=heading)

        page.goto(f"http://{a.http}/#/cluster")
        expect(tile("Latest backup")).to_contain_text(" ago")

        c.kill()
        expect(tile("Latest backup")).to_have_text("Latest backupunknownno response from c")
        expect(tile("cluster version")).to_contain_text("unknown on c")
        expect(tile("Members up")).to_contain_text("no response from c")
        row = page.locator("tr", has=page.get_by_text("c", exact=True))
        expect(row.get_by_text("unknown")).to_have_count(7)

        # Node a cannot tell this from a cut in the network, behind which b and c keep working.
        b.kill()
        page.goto(f"http://{a.http}/#/consensus")
        expect(page.locator("main")).to_contain_text("The state of b, c is unknown.")
        page.goto(f"http://{a.http}/#/overview")
        expect(tile("Services").locator("strong")).to_have_text(["unknown"] * 3)
        expect(tile("Writes").first).to_contain_text(re.compile("rejected.*node a"))
        expect(page.locator(".tile .good")).to_have_count(0)
        page.set_viewport_size({"width": 390, "height": 800})
        assert faults_of(page) == []


def test_state_of_silent_nodes_is_unknown(tmp_path: Path) -> None:
    cluster = ClusterProcesses(tmp_path)
    members = ",".join(f"{name}={node.address}" for name, node in cluster.nodes.items())
    options = "--cluster", members, "--backup-dir", str(tmp_path / "backups")
    address = cluster.nodes["c"].address
    cluster.nodes["c"] = NodeProcess(*options, name="c", directory=tmp_path / "c", address=address)

    with cluster:
        kill_and_look(*cluster.nodes.values())

        cli = Cli(tmp_path)
        server = cluster.nodes["a"].address
        assert "As far as this node knows" in cli.show("status", server=server).out
        details = cli.show("status", "--details", server=server).out
        assert re.search(r"b\s+unknown,\s+c\s+unknown", details)
