"""Measure what ``--notify-url-file`` adds to the CPU time of idle, secured nodes.

The difference is smaller than the drift of a shared machine, so all registries run side by side.
Each round starts new nodes, and the two sides take turns to start first.
"""

import contextlib
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from benchmarks.deployed import servers
from benchmarks.deployed.servers import Server
from benchmarks.idle import processor_ns
from benchmarks.rounds import OURS, Figures, Targets, print_table
from waypost._server.api.rest.bodies import BATCH_ITEMS_MAX
from waypost._server.features.notifier.ledger import ROUND_S

WITHOUT = "Without notifications"
SHAPES = {
    "One empty node, ms/s": (1, 0),
    "One node with 5,000 services, ms/s": (1, 5000),
    "Three empty nodes, ms/s": (3, 0),
    "Three nodes with 5,000 services, ms/s": (3, 5000),
}
"""The number of nodes and of services."""
SETTLE_S = ROUND_S + 2
"""A node becomes the sender in its second round."""
SECONDS = 3 * ROUND_S


class _Chat(HTTPServer):
    """Receives the messages. Its port is also that of all instances."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.messages: list[bytes] = []


class _Handler(BaseHTTPRequestHandler):
    server: _Chat

    def do_POST(self) -> None:
        self.server.messages.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response_only(204)
        self.end_headers()


def measure(rounds: int) -> tuple[dict[str, list[Figures]], Targets]:
    results: dict[str, list[Figures]] = {OURS: [], WITHOUT: []}
    for number in range(rounds):
        sides = list(results)[:: -1 if number % 2 else 1]
        for side, figures in _round(sides).items():
            results[side].append(figures)
            print(f"Round {number + 1} of {rounds}, {side}. {figures}", flush=True)
    return results, dict.fromkeys(SHAPES, (WITHOUT, 1.05))


def main() -> None:
    print_table(*measure(3))


def _round(sides: list[str]) -> dict[str, Figures]:
    with _chat() as (chat, url_file), contextlib.ExitStack() as stack:
        running: dict[tuple[str, str], Server] = {}
        for row, (nodes, services) in SHAPES.items():
            for side in sides:
                options = ("--notify-url-file", str(url_file)) if side == OURS else ()
                registry = servers.waypost(sys.executable, nodes, *options, instances=0)
                running[side, row] = stack.enter_context(registry)
                _register(running[side, row], services, chat.server_port)
        time.sleep(SETTLE_S)

        before_ns = {key: sum(map(processor_ns, server.pids)) for key, server in running.items()}
        time.sleep(SECONDS)
        figures: dict[str, Figures] = {side: {} for side in sides}
        for (side, row), server in running.items():
            used_ns = sum(map(processor_ns, server.pids)) - before_ns[side, row]
            figures[side][row] = used_ns / 1e6 / SECONDS

        if chat.messages:
            raise RuntimeError(f"The nodes were not idle, but have sent {chat.messages}.")
        _require_delivery(running[OURS, next(iter(SHAPES))], chat)
        return figures


@contextlib.contextmanager
def _chat() -> Iterator[tuple[_Chat, Path]]:
    with _Chat() as chat, tempfile.TemporaryDirectory() as directory:
        threading.Thread(target=chat.serve_forever, daemon=True).start()
        url_file = Path(directory, "url")
        url_file.write_text(f"http://127.0.0.1:{chat.server_port}/hook")
        try:
            yield chat, url_file
        finally:
            chat.shutdown()


def _register(server: Server, services: int, port: int) -> None:
    instance = {"op": "register", "id": "i", "host": "127.0.0.1", "port": port, "ttl": 3600}
    for first in range(0, services, BATCH_ITEMS_MAX):
        numbers = range(first, min(first + BATCH_ITEMS_MAX, services))
        items = [instance | {"service": f"s{number}"} for number in numbers]
        server.endpoint.request("POST", "/api/v1/batch", json.dumps({"items": items}))
        server.endpoint.request("GET", f"/api/v1/services/s{numbers[-1]}")  # Fails if refused.


def _require_delivery(server: Server, chat: _Chat) -> None:
    """Raise if the URL does not work, because such a node does less work."""
    options = server.nodes[0].options
    secret_file = options[options.index("--secret-file") + 1]
    command = sys.executable, "-m", "waypost", "doctor", "--notify", "--cluster", server.native
    done = subprocess.run(
        [*command, "--secret-file", secret_file], capture_output=True, text=True, check=False
    )
    if not chat.messages:
        raise RuntimeError(f"The node has not sent a test message: {done.stdout}{done.stderr}")
