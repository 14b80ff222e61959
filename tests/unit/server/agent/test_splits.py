"""Test that an agent's clients see a split."""

import dns.asyncquery
import dns.message

from tests.support.agents import running
from tests.support.nodes import LocalServer
from waypost._protocol.host_port import split_host_port


async def test_agent_serves_the_equivalent_weights(server: LocalServer) -> None:
    for port in (1, 2, 3):
        await server.register("web", f"w{port}", port=port, version=str(port))
    async with running(server.native_address) as agent:
        host, port = split_host_port(agent.agent.addresses["dns"])
        for shares, weights in (({"1": 75, "2": 25}, {1: 255, 2: 85}), ({"3": 100}, {3: 255})):
            await server.features.routing.set_split("web", shares)

            query = dns.message.make_query("web.service.consul", "SRV")
            (records,) = (await dns.asyncquery.udp(query, host, port=port, timeout=10)).answer
            entries = (await agent.get("health/service/web?passing")).json()

            assert {each.port: each.weight // 256 for each in records} == weights
            services = [each["Service"] for each in entries]
            assert {each["Port"]: each["Weights"]["Passing"] for each in services} == weights
