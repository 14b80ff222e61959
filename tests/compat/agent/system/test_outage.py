"""Test an agent's process with real clients, while its node hangs and after both have crashed."""

import json
import subprocess
from pathlib import Path

import consul
import pytest

from tests.support.processes import FREE_API_PORTS, Cli
from tests.support.waiting import poll_until
from waypost._base.net.host_port import split_host_port

HOST = "127.0.0.2"


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def look_up(ready: dict[str, str], timeout_s: int) -> None:
    """Look up the service with each client, which gets a single attempt."""
    url = f"http://{ready['http']}/v1/health/service/web?passing"
    (entry,) = json.loads(output_of("curl", "-fsS", "-m", str(timeout_s), url))
    assert entry["Service"]["Address"] == HOST

    host, port = split_host_port(ready["dns"])
    dig = "dig", f"@{host}", "-p", str(port), "+short", "+tries=1", f"+time={timeout_s}"
    for transport in ("+notcp", "+tcp"):
        assert output_of(*dig, transport, "Web.service.consul").split() == [HOST]

    with consul.Consul(*split_host_port(ready["http"])) as client:
        index, _ = client.health.service("web", passing=True)
        assert client.health.service("web", index=index, wait="100ms", passing=True) == (
            index,
            [entry],
        )


def test_lookups_survive_a_hung_node_and_a_crash(cli: Cli, tmp_path: Path) -> None:
    arguments = "agent", *FREE_API_PORTS, "--data-dir", str(tmp_path / "agent")
    with cli.serve() as node:
        with cli.start(*arguments, server=node.address) as agent:
            ready = agent.read_json()
            with consul.Consul(*split_host_port(ready["http"])) as client:
                client.agent.service.register("web", address=HOST, port=80)
            look_up(ready, 30)

            node.process.pause()
            look_up(ready, 2)
            file = tmp_path / "agent" / "cache"
            poll_until(lambda: file.exists() and b"digest" in file.read_bytes(), "DNS is saved")
            agent.kill()

        with cli.start(*arguments, server=node.address) as agent:
            ready = agent.read_json()
            look_up(ready, 2)
            with consul.Consul(*split_host_port(ready["http"]), consistency="consistent") as client:
                with pytest.raises(consul.ConsulException, match="No cluster leader"):
                    client.kv.get("key")
                with pytest.raises(consul.ConsulException, match="No cluster leader"):
                    client.kv.put("key", "value")
        node.kill()
