"""Test the agent listings with third-party clients."""

import asyncio
import subprocess

import pytest

from tests.interop.deploy.fleet import MCP_SERVER, fleet
from tests.support.downloads import from_npm, installed, python_with
from tests.support.mcp_replicas import Scenario

pytestmark = pytest.mark.timeout(400)  # The first run installs the clients.

TYPESCRIPT_SDK = """
import {Client, StreamableHTTPClientTransport} from '@modelcontextprotocol/client';
const {servers} = await (await fetch(process.argv[1] + '/v0.1/servers')).json();
const transport = new StreamableHTTPClientTransport(new URL(servers[0].server.remotes[0].url));
const client = new Client({name: 'test', version: '1'});
await client.connect(transport);
for (let n = 0; n < 4; n++) console.log((await client.callTool({name: 'look'})).content[0].text);
await transport.terminateSession();
await client.close();
"""
FROM_PYPI = {
    "mcp-lookup==0.5.2": """
from mcp_lookup import RegistryClient
print(RegistryClient(url).search(name)[0])
print(RegistryClient(url).get(name))
""",
    "mcp-registry-cli==0.3.4": """
from mcp_registry_cli.api import MCPRegistryAPI
MCPRegistryAPI.BASE_URL = url
print(MCPRegistryAPI().list_servers()["servers"][0].name)
print(MCPRegistryAPI().get_server_details(name).name)
""",
    "langchain-mcp-registry==0.1.4": """
import asyncio
from langchain_mcp_registry.client import MCPRegistryClient
async def main():
    async with MCPRegistryClient(url + "/v0/servers", cache_enabled=False) as client:
        print((await client.search_servers("clock"))[0].name)
        print((await client.get_server_details(name)).name)
asyncio.run(main())
""",
}


def run_js(package: str, program: str, argument: str) -> str:
    command = [installed("node", "nodejs"), "--input-type=module", "-e", program, argument]
    return subprocess.check_output(command, cwd=from_npm(package), text=True, timeout=60)


@pytest.mark.parametrize("package", FROM_PYPI)
async def test_python_client_finds_a_server(scenario: Scenario, package: str) -> None:
    python = await asyncio.to_thread(python_with, package)
    await scenario.add()
    prelude = f"url, name = 'http://{scenario.server.http_address}', 'com.example/clock'"

    output = await asyncio.to_thread(
        subprocess.check_output, [python, "-c", prelude + FROM_PYPI[package]], text=True, timeout=60
    )

    assert sum("com.example/clock" in line for line in output.splitlines()) >= 2, output


async def test_typescript_sdk_calls_a_listed_replica() -> None:
    async with fleet(MCP_SERVER, 2) as replicas:
        package = "@modelcontextprotocol/client@2.6.0"
        ports = (await asyncio.to_thread(run_js, package, TYPESCRIPT_SDK, replicas.url)).split()

    assert ports in ([str(port)] * 4 for port in replicas.ports)
