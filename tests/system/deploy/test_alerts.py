"""Each rule in deploy/alerts.yml fires in its intended state, and in no other.

The test moves a real cluster through the states. For each state, promtool receives the earlier
metrics, followed by the current metrics repeated for seven minutes.
"""

import asyncio
import json
import os
import re
import resource
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import httpx2
import pytest

import waypost
from tests.system.processes.cluster import ClusterProcesses, NodeProcess
from waypost._client.admin import request_access
from waypost._protocol.identities import Grants
from waypost._protocol.wire import AccessRequest

ROOT = Path(__file__).parents[3]
RULES = ROOT / "deploy/alerts.yml"
ALERTS = re.findall(r"alert: (\w+)", RULES.read_text())
Scrape = dict[str, str]


def scrape(cluster: ClusterProcesses) -> Scrape:
    found: Scrape = {}
    for node in cluster.nodes.values():
        text = (
            httpx2.get(f"http://{node.http}/metrics", verify=False).text + "up 1"
            if node.is_running
            else "up 0"
        )
        for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", text, re.MULTILINE):
            found[f'{name}{{job="waypost",instance="{node.name}",{labels}}}'] = value
    return found


def objection(before: Scrape, now: Scrape, alert: str, folder: Path) -> str:
    """What promtool says if not exactly this alert fires; the empty name stands for none."""
    series = [
        {
            "series": name,
            "values": " ".join([before.get(name, "_")] * 15 + [now.get(name, "stale")] * 8),
        }
        for name in before | now
    ]
    firing = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "22m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    (folder / "test.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    code, output = subprocess.getstatusoutput(f"promtool test rules {folder}/test.yml")
    return output if code else ""


async def states(
    cluster: ClusterProcesses, folder: Path, registry: waypost.Registry
) -> AsyncIterator[str]:
    """Yields the alert of each state, and the empty name when that is mended."""

    async def follower() -> NodeProcess:
        leader = await cluster.leader()
        return next(each for each in cluster.running if each is not leader)

    async def write(count: int, size: int = 1) -> None:
        async with httpx2.AsyncClient(
            base_url=f"http://{(await cluster.leader()).http}", verify=False
        ) as http:
            for _ in range(count):
                await http.put("/v1/kv/k", content=os.urandom(size))

    yield ""
    async with registry.register("orders", port=1, health="critical"):
        yield "WaypostServiceDown"
    for fault, alert, writes in (
        ("slow", "SlowDisk", (20,)),
        ("stuck", "MemberBehind", (250,)),
        ("full", "DiskFull", (80, 400_000)),
    ):
        yield ""
        (flag := folder / f"{(await follower()).process.pid}.{fault}").touch()
        await write(*writes)
        yield f"Waypost{alert}"
        flag.unlink()
    yield ""
    for _ in range(7):
        await cluster.transfer_from(await cluster.leader())
    yield "WaypostFrequentElections"
    node = await follower()
    for number in range(25):
        for other in "abc":  # These keep the service up, and keep eviction from being paused.
            await registry.register(f"s{number}", id=other, port=1, ttl=0)
        httpx2.put(
            f"http://{node.http}/api/v1/services/s{number}/instances/i",
            json={"host": "127.0.0.1", "port": 1, "ttl": 0.5},
            verify=False,
        )
    yield "WaypostLeasesExpiring"
    silent = [f"http://{node.http}/api/v1/services/silent/instances/i{n}" for n in range(3)]
    await registry.register("silent", port=1, ttl=0)
    for url in silent:
        httpx2.put(url, json={"host": "127.0.0.1", "port": 1, "ttl": 2}, verify=False)
    yield "WaypostEvictionPaused"
    for url in silent:
        httpx2.delete(url, verify=False)
    last = {"host": "127.0.0.1", "port": 1, "ttl": 0.5}
    httpx2.put(f"http://{node.http}/api/v1/services/alone/instances/i", json=last, verify=False)
    yield "WaypostServiceDown"
    await registry.register("alone", port=1, ttl=0)
    limits = resource.prlimit(pid := node.process.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(
        pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) + 6, limits[1])
    )
    yield "WaypostFewFilesLeft"
    resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
    await request_access(
        node.address, AccessRequest("allow", "ann", Grants(resolve=("*",)), bytes(32), 3_600_000)
    )
    yield "WaypostCredentialEnding"
    await request_access(node.address, AccessRequest("revoke", "ann"))
    node.kill()
    yield "WaypostMemberDown"
    for option, value, alert in (
        ("BACKUP_DIR", "/dev/null/backups", "WaypostBackupOverdue"),
        ("SITE", "far=127.0.0.1:1", "WaypostSiteLinkDown"),
    ):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(f"WAYPOST_SERVE_{option}", value)
            node.begin()
        node.wait_ready()
        yield alert
        node.kill()
    cluster.running[0].kill()
    yield "WaypostNoQuorum"


@pytest.mark.timeout(400)  # some twenty states, and promtool for each
async def test_each_rule_fires_in_its_state_and_in_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    subprocess.run(
        [
            "cc",
            "-shared",
            "-fPIC",
            "-o",
            tmp_path / "disk.so",
            Path(__file__).with_name("bad_disk.c"),
        ],
        check=True,
    )
    monkeypatch.setenv("LD_PRELOAD", str(tmp_path / "disk.so"))
    monkeypatch.setenv("BAD_DISK", str(tmp_path))
    cluster, fired, exported = ClusterProcesses(tmp_path), set(), set()
    try:
        before = scrape(cluster.start())
        async with waypost.connect(
            ",".join(cluster.addresses), cache_dir=None, timeout=30
        ) as registry:
            async for alert in states(cluster, tmp_path, registry):
                for _ in range(25):
                    now = scrape(cluster)
                    output = objection(before if alert else now, now, alert, tmp_path)
                    await asyncio.sleep(0.3)
                    if not output:
                        break
                assert not output
                before = scrape(cluster)
                fired.add(alert)
                exported |= {name.partition("{")[0] for name in now}
    finally:
        cluster.stop()

    assert fired == {"", *ALERTS}
    assert (
        set(re.findall(r"\b(?:waypost|process)_\w+", (ROOT / "deploy/grafana.json").read_text()))
        <= exported
    )


def test_each_rule_has_its_entry_in_the_runbook() -> None:
    assert re.findall(r"^## (\w+)", (ROOT / "docs/runbook.md").read_text(), re.MULTILINE) == ALERTS
    assert re.findall(r"runbook.md#(\w+)", RULES.read_text()) == list(map(str.lower, ALERTS))


def test_prometheus_can_read_every_query_of_the_dashboard(tmp_path: Path) -> None:
    panels = json.loads((ROOT / "deploy/grafana.json").read_text())["panels"]
    rules = [
        {"record": f"panel{each['id']}", "expr": each["targets"][0]["expr"]} for each in panels
    ]
    (path := tmp_path / "rules.yml").write_text(
        json.dumps({"groups": [{"name": "all", "rules": rules}]})
    )

    subprocess.run(["promtool", "check", "rules", path], check=True)
    subprocess.run(
        ["promtool", "check", "config", "--syntax-only", ROOT / "deploy/prometheus.yml"], check=True
    )
