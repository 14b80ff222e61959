"""The rows of whole commands, each of which includes the start of Python."""

import json
import time
from collections.abc import Iterator
from functools import partial

from benchmarks.matrix.bench import Bench, Row, catalog, instance
from benchmarks.matrix.runner import Group

PIPED = "piped"
_TAB = "_WAYPOST_COMPLETE=bash_complete COMP_WORDS='waypost ' COMP_CWORD=1 waypost"
_STARTS = {
    "waypost --help": "waypost --help",
    "Tab completion": _TAB,
    "import waypost": "python -c 'import waypost'",
    "waypost resolve": "waypost resolve s0",
    "waypost run -- true": "waypost run -- true",
}
_TABLES = "resolve big", "list services", "describe big", "history --since 1h", "audit"


def application(programs: int, command: str, more: str = "") -> str:
    """Return a ``services.toml`` whose programs call each other in a binary tree."""
    text = 'source = "shop"\n'
    for number in range(programs):
        text += f'[services.p{number}.run]\ncommand = "{command}"\n{more}\n'
        if number:
            text += f'upstreams = {{ NEXT_URL = "http://p{(number - 1) // 2}.waypost" }}\n'
    return text


def start(bench: Bench, _: int) -> Iterator[Row]:
    """The start of a command, of completion and of an import."""
    node = bench.node(items=catalog(1))
    floor = partial(bench.run, "python -c 'import asyncio, click, ssl'")
    for name, line in _STARTS.items():
        yield Row(name, partial(bench.run, line), [node.pid])
        yield Row(name, floor, side="Python with asyncio and click")


def cli(bench: Bench, size: int) -> Iterator[Row]:
    """Tables on a terminal, status, doctor and a backup, with N services and N instances of one."""
    pids = [bench.node(items=catalog(size)).pid]
    for words in _TABLES:
        name, run = f"waypost {words}, per N", partial(bench.run, f"waypost {words}")
        yield Row(name, partial(run, on_terminal=True), pids, size)
        yield Row(name, run, pids, size, side=PIPED)
    for words in "status", "ps", "doctor":
        yield Row(f"waypost {words}", partial(bench.run, f"waypost {words}", codes=(0, 5)), pids)
    save = partial(bench.run, "waypost snapshot save backup")
    yield Row("waypost snapshot save, per N", save, pids, size)


def files(bench: Bench, size: int) -> Iterator[Row]:
    """diff, apply and export of N programs, and 'report' of 100 N lines of an access log."""
    pids = [bench.node(items=[instance("web", 0)]).pid]
    bench.write("services.toml", application(size, "serve $PORT"))
    for name, words in {
        "diff": "diff services.toml",
        "apply": "apply services.toml",
        "apply without a change": "apply services.toml",
        "export": "export",
    }.items():
        run = partial(bench.run, f"waypost {words}", codes=(5,) if name == "diff" else (0,))
        yield Row(f"waypost {name}, per program", run, pids, size, is_step=name == "apply")

    def write_log() -> None:
        entry = {"service": "web", "msec": str(time.time()), "upstream_addr": "127.2.0.1:8080"}
        entry |= dict.fromkeys(("status", "upstream_status"), "200")
        entry |= {f"upstream_{part}_time": "0.01" for part in ("connect", "header", "response")}
        bench.write("access.log", f"{json.dumps(entry)}\n" * 100 * size)

    report = partial(bench.run, "waypost report <access.log")
    yield Row("waypost report, per line", report, pids, 100 * size, before=write_log)


def up(bench: Bench, size: int) -> Iterator[Row]:
    """'waypost up' with N programs, and with one that prints 5,000 N lines."""
    server, lines = "python -m http.server --bind 127.0.0.1", 5_000 * size
    run = partial(bench.run, "waypost up -- true", on_terminal=True)
    bench.write("services.toml", application(size, f"{server} $PORT"))
    yield Row("waypost up, per program", run, units=size)
    floor = partial(bench.run, "python -m http.server --help")
    yield Row("waypost up, per program", floor, side="the program alone")
    bench.write("print.sh", f"seq {lines}; exec {server} $1")
    bench.write("services.toml", application(1, "sh print.sh $PORT"))
    yield Row("waypost up, per line", run, units=lines)


GROUPS = Group(start), Group(cli, (30, 1_500)), Group(files, (8, 300)), Group(up, (2, 12))
