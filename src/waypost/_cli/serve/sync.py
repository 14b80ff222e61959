"""Run the registry synchronization that ``waypost serve --sync`` requests.

Only the leader runs a sync, and a new leader takes it over after a failover. Each sync runs in a
child process, so that reading a large registry cannot delay heartbeats. The child exits when its
standard input closes, so it never outlives the node. A brief overlap during failover is harmless,
because both processes write the same instances.
"""

import asyncio
import logging
import os
import re
import sys
from contextlib import suppress
from typing import Any, Final

import click
import msgspec

from waypost._protocol.connection_string import without_token
from waypost._protocol.problems import NodeProblem, Severity
from waypost._server.registry.node import Node

log = logging.getLogger("waypost.sync")

CHECK_EVERY_S: Final = 0.2
"""How often to check whether this node should run the sync.

The interval is short so that a new leader takes over quickly.
"""
RESTART_S: Final = 2.0
"""The delay before restarting a failed sync process.

The delay prevents a tight loop if the process keeps crashing.
"""
SYNC_OPTIONS: Final = tuple(
    click.option(name, multiple=True, metavar="URL", help=text)
    for name, text in (
        ("--sync", "Copy instances to and from another registry, like 'waypost sync --both-ways'."),
        ("--sync-from", "Copy instances from another registry."),
        ("--sync-to", "Copy instances to another registry."),
    )
)
_ARGUMENTS: Final = {
    "sync": ("--both-ways", "--from"),
    "sync_from": ("--from",),
    "sync_to": ("--from", "waypost://", "--to"),
}
_CHILD: Final = "from waypost._cli.sync import run_as_child; run_as_child()"


class _Event(msgspec.Struct, frozen=True):
    warnings: list[str] | None = None
    is_failing: bool = False


def take_syncs(options: dict[str, Any]) -> list[list[str]]:
    """Remove the sync options from ``options``, and convert them to ``waypost sync`` arguments.

    Return one argument list for each sync. Raise ``Invalid`` if a URL is not valid.
    """
    syncs = [
        [*arguments, url]
        for option, arguments in _ARGUMENTS.items()
        for urls in options.pop(option)
        # Split the value, because a list of URLs in waypost.toml arrives here as one
        # comma-separated string.
        for url in re.split(r",(?=\w+://)", urls)
    ]
    for *_, url in syncs:
        from waypost._server.sync.backend import open_backend
        from waypost._server.sync.location import parse_location

        open_backend(parse_location(url))
    return syncs


class OwnedSync:
    """Runs ``waypost sync`` as a child process on only one node of the cluster at a time.

    The sync normally runs on the leader. With the etcd engine, it runs on the node that is
    responsible for expiring leases.
    """

    def __init__(self, node: Node, native_address: str, arguments: list[str]) -> None:
        from waypost._server.api.http_server.operators import OperatorServer

        self._node, self._arguments = node, arguments
        self._operator = OperatorServer(node, native_address, None)
        self._warnings: list[str] = []
        self._is_failing = False
        node.problems.add(self._problems)

    def _problems(self) -> list[NodeProblem]:
        severity: Severity = "error" if self._is_failing else "warning"
        return [NodeProblem("SyncFailing", severity, f"Sync: {each}") for each in self._warnings]

    async def run(self) -> None:
        while True:
            if access := self._access():
                try:
                    await self._run_child(access)
                except (OSError, ValueError) as error:
                    self._warnings = [
                        (
                            f"The sync with {self._arguments[-1]} failed and will be restarted "
                            f"({error})."
                        )
                    ]
                    self._is_failing = True
                    log.error("%s", self._warnings[0])
                    await asyncio.sleep(RESTART_S)
                self._warnings = []
            await asyncio.sleep(CHECK_EVERY_S)

    def _access(self) -> str:
        """Return the connection string that the sync process should use to reach this node.

        Return an empty string if this node must not run the sync. The connection string changes
        when the cluster secret is rotated.
        """
        node = self._node
        if not node.is_coordinator:
            return ""
        connection_string = self._operator.connection_string(os.getuid())
        return (
            without_token(connection_string) if node.catalog.mode == "open" else connection_string
        )

    async def _run_child(self, access: str) -> None:
        log.info("Starting the sync with %s on this node.", self._arguments[-1])
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-c", _CHILD, "sync", *self._arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=os.environ | {"WAYPOST": access},
            start_new_session=True,  # Keep Ctrl-C from reaching the child directly.
        )
        assert child.stdout is not None
        try:
            while self._access() == access:
                with suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_EVERY_S):
                        line = await child.stdout.readline()
                    if not line:
                        raise ChildProcessError(f"exit code {await child.wait()}")
                    event = msgspec.json.decode(line, type=_Event)
                    if event.warnings is not None:
                        self._warnings, self._is_failing = event.warnings, event.is_failing
        finally:
            with suppress(ProcessLookupError):
                child.kill()
            await child.wait()
