"""Check that servers lose no POST under load. CI does not run this check.

python -m tests.interop.deploy.posts [--posts N] [--client NAME] [--command COMMAND] [ROW ...]

By default, it checks every HTTP server command of docs/integrations/hooks.md. Several clients,
each with its own connections, send POSTs without a pause, first directly and then by name. A POST
is lost if it raises an error or gets an unexpected status. The applications read the body of a POST
to ``/``, and reject other paths without reading it. The fastest client, aiohttp, finds most losses.
"""

import argparse
import asyncio
import sys
from collections import Counter
from typing import NamedTuple

import waypost
from tests.interop.deploy.fleet import COMMANDS, fleet
from tests.interop.deploy.rows import ROWS
from tests.support.callers import CALLERS, caller
from waypost._client.calls.router import close_shared_clients

CLIENTS = 8
"""There are more clients than workers, so a worker that waits on an idle connection is noticed."""
TIMEOUT_S = 10
_LARGE_BYTES = 300_000
"""A body of this size does not arrive in the server's first read from the socket."""


class Load(NamedTuple):
    name: str
    path: str
    body: bytes
    statuses: tuple[int, ...]
    share: float
    """The number of POSTs, relative to ``--posts``."""


LOADS = (
    Load("read", "/", b"x" * 100, (200,), 1),
    Load("unread", "/unknown", b"x" * 100, (401, 404), 1),
    Load("large read", "/", b"x" * _LARGE_BYTES, (200,), 0.1),
    Load("large unread", "/unknown", b"x" * _LARGE_BYTES, (401, 404), 0.1),
)


async def losses(
    client: str, host: str, balancer: waypost.Balancer | None, load: Load, count: int
) -> Counter[str]:
    """Send ``count`` POSTs, and count the lost ones by reason."""
    lost, posts = Counter[str](), iter(range(count))

    async def send() -> None:
        # With trust_env, aiohttp waits for a thread before each request, which hides the losses.
        async with caller(
            client, balancer, timeout=TIMEOUT_S, is_plain=balancer is None, trust_env=False
        ) as call:
            for _ in posts:
                try:
                    response = await call("POST", f"http://{host}{load.path}", load.body)
                except Exception as error:
                    lost[type(error).__name__] += 1
                else:
                    if response.status not in load.statuses:
                        lost[str(response.status)] += 1

    await asyncio.gather(*(send() for _ in range(CLIENTS)))
    return lost


async def check(command: str, client: str, posts: int) -> bool:
    """Print the losses of one server, and return True if there are none."""
    print(command, flush=True)
    is_lossless = True
    async with fleet(command, 1) as servers:
        balancer = waypost.Balancer(servers.address)
        for way, host, through in (
            ("directly", f"127.0.0.1:{servers.ports[0]}", None),
            ("by name", "orders", balancer),
        ):
            results = []
            for load in LOADS:
                count = int(posts * load.share)
                lost = await losses(client, host, through, load, count)
                results.append(f"{load.name} {lost.total()}/{count} {dict(lost) or ''}".strip())
                is_lossless &= not lost
            print(f"  lost {way}: {', '.join(results)}", flush=True)
        close_shared_clients()
    return is_lossless


def main() -> None:
    rows = {row.name: row.command for row in ROWS if row.clients == CALLERS and not row.refusal}
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Rows: {' '.join(rows)}")
    parser.add_argument("rows", nargs="*", metavar="ROW")
    parser.add_argument("--command", action="append", default=[], help="a server on port 8000")
    parser.add_argument("--client", choices=CALLERS, default="aiohttp")
    parser.add_argument("--posts", type=int, default=2_000, help="small POSTs per measurement")
    arguments = parser.parse_args()
    commands = [*(rows[name] for name in arguments.rows), *arguments.command]
    commands = commands or [command for command in COMMANDS.values() if command in rows.values()]
    lossy = [
        command
        for command in commands
        if not asyncio.run(check(command, arguments.client, arguments.posts))
    ]
    sys.exit("\n  ".join(["These servers lost POSTs:", *lossy]) if lossy else 0)


if __name__ == "__main__":
    main()
