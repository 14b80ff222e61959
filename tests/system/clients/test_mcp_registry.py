"""An unmodified client of the MCP registry API finds a registered server."""

import asyncio

import pytest

from tests.support.downloads import python_with
from tests.support.mcp_replicas import Scenario, scenario  # noqa: F401
from tests.support.processes import run_process

SEARCH = """
import sys, mcp_lookup
print(*mcp_lookup.RegistryClient(sys.argv[1]).search("com.example/clock"))
"""


@pytest.mark.timeout(600)  # The first run downloads the client.
async def test_client_finds_a_registered_server(scenario: Scenario) -> None:  # noqa: F811
    python = await asyncio.to_thread(python_with, "mcp-lookup==0.5.2")
    await scenario.add()

    command = [python, "-c", SEARCH, f"http://{scenario.server.http_address}"]
    result = await asyncio.to_thread(run_process, command)

    assert "com.example/clock" in result.out, result
