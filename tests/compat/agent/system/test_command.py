"""Tests for the ``waypost agent`` command."""

import json
import socket
import urllib.request

from tests.support.processes import FREE_API_PORTS, Cli


def test_agent_serves_under_the_host_name_until_stopped(cli: Cli) -> None:
    with cli.serve() as node, cli.start("agent", *FREE_API_PORTS, server=node.address) as agent:
        ready = agent.read_json()
        with urllib.request.urlopen(f"http://{ready['http']}/v1/agent/self") as response:
            name = json.load(response)["Config"]["NodeName"]
        result = agent.stop()

    assert (name, ready["event"], ready["problem"]) == (socket.gethostname(), "ready", "")
    assert result.code == 0
    assert "WARNING" not in result.err


def test_machine_of_a_stopped_agent_is_deregistered(cli: Cli) -> None:
    with cli.serve() as node:
        with cli.start("agent", "--name", "m2", *FREE_API_PORTS, server=node.address) as agent:
            agent.read_json()
            agent.stop()

        results = [
            cli.spawn("deregister", "--machine", m, server=node.address) for m in ("m1", "m2", "m2")
        ]

    assert [each.code for each in results] == [1, 0, 1]


def test_busy_port_names_its_holder(cli: Cli) -> None:
    with cli.serve() as node:
        port = node.http.rpartition(":")[2]
        result = cli.spawn("agent", "--http-port", port, "--dns-port", "0", server=node.address)

    assert result.code == 71
    assert "--http-port" in result.err
