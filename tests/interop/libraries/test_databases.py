"""Runs docs/integrations/databases.md with real servers, through a failover and an outage."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import redis

from tests.interop.deploy.fleet import Fleet, empty_fleet
from tests.interop.postgres import Postgres
from tests.support.clients.program import Program
from tests.support.network_guard.plugin import guard_environment
from tests.support.pages import Page
from tests.support.waiting import wait_until

pytestmark = pytest.mark.outside_gate("It needs database servers that the gate does not install.")

PAGE = Page("databases.md")
_CONSOLE = """
import json, sys
for line in sys.stdin:
    try:
        result = eval(line)
    except Exception as error:
        result = type(error).__name__
    print(json.dumps(result), flush=True)
"""


class Redis:
    name, port, file = "redis", 6379, "cache.py"
    no_primary = "MasterNotFoundError"
    packages = ()
    write = """
def write(timeout=None):
    client.incr("items")
    return client.info("server")["tcp_port"]
"""

    def command(self, documented: str) -> str:
        return documented.replace("redis.conf", "8000.conf")

    async def start(self, fleet: Fleet, port: int, primary: int | None) -> None:
        replica = f"replicaof 127.0.0.1 {primary}" if primary else ""
        (fleet.folder / f"{port}.conf").write_text(f'bind 127.0.0.1\nsave ""\n{replica}\n')
        await fleet.start(port)

    def promote(self, fleet: Fleet, port: int) -> None:
        with redis.Redis("127.0.0.1", port) as server:
            server.replicaof("no", "one")


@pytest.fixture(params=[Postgres, Redis])
def database(request: pytest.FixtureRequest) -> Any:
    return request.param()


def servers_of(database: Any) -> Any:
    """Start a registry for two servers. A fleet's service is named "orders"."""
    command = PAGE.command(f"waypost run {database.name} ")
    command = command.replace(database.name, "orders", 1).replace(str(database.port), "8000")
    return empty_fleet(database.command(command), 2)


@contextmanager
def consumer(database: Any, fleet: Fleet) -> Iterator[Any]:
    """Run the page's file, and yield an async function that evaluates an expression there."""
    code = PAGE.files[database.file].replace(f'service("{database.name}")', 'service("orders")')
    environment = {"WAYPOST": fleet.address, "HOME": str(fleet.folder), "PGUSER": "postgres"}
    with Program(
        fleet.folder / "consumer",
        [sys.executable, "-c", code + database.write + _CONSOLE],
        env=environment | guard_environment(*database.packages),
        is_interactive=True,
    ) as program:
        yield lambda line: asyncio.to_thread(program.command, line)


async def expect_value(evaluate: Any, line: str, expected: object) -> None:
    async def has_value() -> bool:
        return await evaluate(line) == expected

    await wait_until(has_value, f"{line} is {expected}")


@pytest.mark.timeout(600)
async def test_client_follows_a_failover_to_a_new_server(database: Any) -> None:
    async with servers_of(database) as fleet:
        primary, replica = fleet.ports
        await database.start(fleet, primary, None)
        with consumer(database, fleet) as evaluate:
            assert await evaluate("write()") == primary
            await database.start(fleet, replica, primary)
            await expect_value(evaluate, "len(servers.instances)", 2)

            fleet.kill(primary)
            await expect_value(evaluate, "write(0.5)", database.no_primary)
            database.promote(fleet, replica)

            assert await evaluate("write()") == replica
            await fleet.stop(replica)  # The consumer's open connections must not block this.
            assert fleet.processes[replica].returncode == 0


@pytest.mark.timeout(600)
async def test_new_process_follows_a_failover_without_the_registry(database: Any) -> None:
    async with servers_of(database) as fleet:
        primary, replica = fleet.ports
        await database.start(fleet, primary, None)
        await database.start(fleet, replica, primary)
        with consumer(database, fleet) as evaluate:
            assert await evaluate("write()") == primary
            await wait_until(lambda: any(fleet.folder.glob(".cache/**/*.msgpack")))

        fleet.kill(fleet.registry_port)
        with consumer(database, fleet) as evaluate:
            assert await evaluate("write()") == primary
            assert await evaluate("servers.source") == "disk"

            fleet.kill(primary)
            await expect_value(evaluate, "write(0.5)", database.no_primary)
            database.promote(fleet, replica)

            assert await evaluate("write()") == replica
