"""Test that an agent's clients follow a routing rule."""

import math

import dns.asyncquery
import dns.message
import pytest
from msgspec.structs import replace

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer
from tests.support.routing import canary_rule, write_rule
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.routing.rules import RoutingRule

pytestmark = pytest.mark.slow


async def test_agent_serves_the_equivalent_weights(server: LocalServer) -> None:
    for port in (1, 2, 3):
        await server.register("web", f"w{port}", port=port, version=str(port))
    async with running(server.native_address) as agent:
        host, port = split_host_port(agent.agent.addresses["dns"])
        for rule, weights in (
            (RoutingRule({"1": 75, "2": 25}), {1: 255, 2: 85}),
            (RoutingRule({"3": 100}), {3: 1}),
            (canary_rule("3", 25), {1: 255, 2: 255, 3: 170}),
            (canary_rule("3", 50), {1: 255, 2: 255, 3: 255}),
            (replace(canary_rule("2", 25), rejected=("3",)), {1: 255, 2: 85}),
        ):
            await write_rule(server, "web", rule)

            query = dns.message.make_query("web.service.consul", "SRV")
            (records,) = (await dns.asyncquery.udp(query, host, port=port, timeout=10)).answer
            entries = (await agent.get("health/service/web?passing")).json()

            assert {each.port: math.ceil(each.weight / 256) for each in records} == weights
            services = [each["Service"] for each in entries]
            assert {each["Port"]: each["Weights"]["Passing"] for each in services} == weights
