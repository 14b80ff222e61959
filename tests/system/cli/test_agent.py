"""Tests for the ``waypost agent`` command."""

import json
import socket
import urllib.request

from tests.system.cli.programs import World


def test_agent_serves_under_the_host_name_until_it_is_stopped(world: World) -> None:
    ports = "--http-port", "0", "--dns-port", "0"
    with world.serving() as node, world.running("agent", *ports, server=node.native) as agent:
        ready = agent.line()
        with urllib.request.urlopen(f"http://{ready['http']}/v1/agent/self") as response:
            name = json.load(response)["Config"]["NodeName"]
        ended = agent.stop()

    assert (name, ready["event"], ready["problem"]) == (socket.gethostname(), "ready", "")
    assert ended.code == 0
    assert "WARNING" not in ended.err


def test_busy_port_names_its_holder(world: World) -> None:
    with world.serving() as node:
        port = node.ready["http"].rpartition(":")[2]
        ended = world.spawn("agent", "--http-port", port, "--dns-port", "0", server=node.native)

    assert ended.code == 71
    assert "--http-port" in ended.err
