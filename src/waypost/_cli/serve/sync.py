"""``waypost serve --sync``: the leader runs each sync, and the next leader takes it over.

A sync is a child process, so that reading a large registry delays no heartbeat.  It ends when its
standard input closes, and so with its node.  Two that overlap for a moment write the same copies.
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
from waypost._server.registry.node import Node

log = logging.getLogger("waypost.sync")

CHECK_EVERY_S: Final = 0.2
RESTART_S: Final = 2.0
SYNC_OPTIONS: Final = tuple(
    click.option(name, multiple=True, metavar="URL", help=text)
    for name, text in (
        ("--sync", "Copy instances from and to another registry, like 'waypost sync'."),
        ("--sync-from", "Only copy from it."),
        ("--sync-to", "Only copy to it."),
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


def take_syncs(options: dict[str, Any]) -> list[list[str]]:
    """Remove these options, and return the arguments of each sync; raises ``Invalid``."""
    syncs = [
        [*arguments, url]
        for option, arguments in _ARGUMENTS.items()
        for urls in options.pop(option)
        for url in re.split(r",(?=\w+://)", urls)  # a list in waypost.toml comes with commas
    ]
    for *_, url in syncs:
        from waypost._server.sync.backend import open_backend
        from waypost._server.sync.location import parse_location

        open_backend(parse_location(url))
    return syncs


class OwnedSync:
    """One sync, which runs while this node is its owner."""

    def __init__(self, node: Node, native_address: str, arguments: list[str]) -> None:
        from waypost._server.api.http_server.operators import OperatorServer

        self._node, self._arguments = node, arguments
        self._operator = OperatorServer(node, native_address, None)
        self._warnings: list[str] = []
        node.on_status.append(lambda: [f"sync: {each}" for each in self._warnings])

    async def run(self) -> None:
        while True:
            if access := self._access():
                try:
                    await self._run_child(access)
                except (OSError, ValueError) as error:
                    self._warnings = [f"{self._arguments[-1]} is started again: {error}"]
                    log.error("%s", self._warnings[0])
                    await asyncio.sleep(RESTART_S)
                self._warnings = []
            await asyncio.sleep(CHECK_EVERY_S)

    def _access(self) -> str:
        """The child's connection string, which changes with the secret; empty unless it may run."""
        node = self._node
        is_on_etcd = node.engine.status.role == "member"
        if not (node.is_expirer if is_on_etcd else node.leader == node.name):
            return ""
        connection_string = self._operator.connection_string(os.getuid())
        return (
            without_token(connection_string) if node.catalog.mode == "open" else connection_string
        )

    async def _run_child(self, access: str) -> None:
        log.info("this node runs the sync with %s", self._arguments[-1])
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-c", _CHILD, "sync", *self._arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=os.environ | {"WAYPOST": access},
            start_new_session=True,  # Ctrl-C is for the node
        )
        assert child.stdout is not None
        try:
            while self._access() == access:
                with suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_EVERY_S):
                        line = await child.stdout.readline()
                    if not line:
                        raise ChildProcessError(f"it ended with code {await child.wait()}")
                    warnings = msgspec.json.decode(line, type=_Event).warnings
                    self._warnings = self._warnings if warnings is None else warnings
        finally:
            with suppress(ProcessLookupError):
                child.kill()
            await child.wait()
