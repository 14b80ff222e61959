"""The rows of the notifier. They wait for its rounds, so they take minutes."""

import itertools
import shutil
import time
from collections.abc import Iterator
from functools import partial

from benchmarks.matrix.bench import PORT, Bench, Row, instance, until
from benchmarks.matrix.runner import Group
from benchmarks.notifications import SETTLE_S
from waypost._server.features.notifier.ledger import ROUND_S


def notifier(bench: Bench, size: int) -> Iterator[Row]:
    """Notifications, with N services that are down. A round includes the node's other work."""
    bench.serve(bench.nginx_line(), PORT)
    bench.write("url", f"http://127.0.0.1:{PORT}/hook")

    def declare_services() -> None:
        for numbers in itertools.batched(range(size), 500, strict=False):
            tables = (f"[services.s{number}]\nmin_instances = 1\n" for number in numbers)
            bench.write("services.toml", f'source = "from{numbers[0]}"\n{"".join(tables)}')
            bench.run("waypost apply services.toml")

    def round_rows(options: str, **side: str) -> Iterator[Row]:
        started_s = time.monotonic()
        node = bench.node(options)
        declare_services()
        until(lambda: "ServiceDown" in node.get("/api/v1/overview?limit=1").text, 1)
        if options:
            time.sleep(max(0, started_s + SETTLE_S - time.monotonic()))

        row = partial(Row, pids=[node.pid], units=size, is_step=True, **side)
        wait = partial(time.sleep, ROUND_S)
        yield row("A round, per problem", wait)
        # A problem that is announced ends only after several rounds, which each look for it.
        node.register(instance(f"s{number}", number) for number in range(0, size, 2))
        yield row("A round after half have ended, per problem", wait)
        if options:
            test = partial(bench.run, "waypost doctor --notify", codes=(0, 5))
            yield Row("waypost doctor --notify", test, [node.pid])

        bench.node_process.terminate()
        bench.node_process.wait()
        shutil.rmtree(bench.directory / "data")
        bench.admin = bench.program = ""

    yield from round_rows("--notify-url-file url")
    yield from round_rows("", side="no notifier")


GROUPS = (Group(notifier, (4, 1_000)),)
