"""The rows of keys. Those of Consul's API are in ``lookups``."""

import itertools
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial

from benchmarks.etcd import base64_of
from benchmarks.matrix.bench import Api, Bench, Row, until
from benchmarks.matrix.python import interpreter
from benchmarks.matrix.runner import Group

_VALUE = "x" * 100
_PUT = "put_key('app/0', str(next(numbers)))"
# A statement has "await" only for the asyncio client.
_STATEMENTS = {
    "put_key": f"await client.{_PUT}",
    "key": "assert await client.key('app/0')",
    "put_key and delete_key": "await client.put_key('app/a', ''); await client.delete_key('app/a')",
}
_LIST = "assert await client.keys('app/')"
_READS = "for _ in range(10_000): {}['0']"


def clients(bench: Bench) -> tuple[int, dict[str, Callable[..., None]]]:
    """Return a process's id, and for each client a function that repeats a statement with it."""
    pid, execute = interpreter(bench)
    execute("import asyncio, contextlib, os")
    execute("runner = asyncio.Runner(); stack = contextlib.AsyncExitStack()")
    execute("def connect(): return runner.run(stack.enter_async_context(waypost.connect()))")
    execute("registry = connect(); client = waypost.connect().blocking()")

    def in_asyncio(statement: str, count: int = 1) -> None:
        source = f"async def row(client):\n for _ in range({count}):\n  {statement}"
        execute(f"exec({source!r}); runner.run(row(registry))")

    def blocking(statement: str, count: int = 1) -> None:
        execute(statement.replace("await ", "").replace("async ", ""), count)

    return pid, {"asyncio": in_asyncio, "Blocking": blocking}


def command_rows(bench: Bench, node: Api, words: str) -> Iterator[Row]:
    """Yield the row of a short command, and its floor."""
    yield Row(f"waypost {words}", partial(bench.run, f"waypost {words}"), [node.pid])
    floor = partial(bench.run, "python -c 'import asyncio, click, ssl'")
    yield Row(f"waypost {words}", floor, side="Python with asyncio and click")


def _filled_node(bench: Bench, size: int) -> Api:
    node = bench.node("--with consul")
    put = {"Verb": "set", "Value": base64_of(_VALUE.encode())}
    for numbers in itertools.batched(range(size), 50, strict=False):
        node.send("PUT", "/v1/txn", [{"KV": put | {"Key": f"app/{n}"}} for n in numbers])
    return node


def settings(bench: Bench, size: int) -> Iterator[Row]:
    """Keys in the Python client, its watch and its settings, with N keys."""
    node = _filled_node(bench, size)
    pid, executors = clients(bench)
    pids = [pid, node.pid]
    for kind, execute in executors.items():
        for name, statement in _STATEMENTS.items():
            yield Row(f"{kind}, {name}", partial(execute, statement, 50), pids, 50)
        yield Row(f"{kind}, keys, per key", partial(execute, _LIST), pids, size)

    execute = executors["Blocking"]
    load = "with waypost.connect() as new: assert new.settings('app/')"
    yield Row("Connect and load the settings, per key", partial(execute, load), pids, size)

    execute("events = client.watch_keys('app/').__enter__()")
    execute("next(events)", size)
    change = partial(execute, f"client.{_PUT}; next(events)", 50)
    yield Row("A put and its event", change, pids, 50)
    execute("events.close()")

    execute("settings = client.settings('app/'); os.environ['0'] = settings['0']")
    put = partial(execute, f"client.{_PUT}", 50)
    yield Row("A put that changes the settings", put, pids, 50)
    for mapping, side in ("settings", {}), ("os.environ", {"side": "os.environ"}):
        read = partial(execute, _READS.format(mapping))
        yield Row("Reading a setting", read, [pid], 10_000, **side)


def store(bench: Bench, size: int) -> Iterator[Row]:
    """The 'waypost key' commands and the console's API for keys, with N keys."""
    node = _filled_node(bench, size)
    yield from command_rows(bench, node, "key get app/0")
    yield from command_rows(bench, node, "key put app/0 1")
    run = partial(bench.run, "waypost key list")
    yield Row("waypost key list, per key", partial(run, on_terminal=True), [node.pid], size)
    yield Row("waypost key list, per key", run, [node.pid], size, side="piped")

    program = bench.as_program(node)
    numbers = itertools.count()

    def create() -> None:
        body = {"key": f"app/new{next(numbers)}", "value": _VALUE, "revision": 0}
        program.send("POST", "/api/v1/keys?namespace=/", body)

    with_key = partial(program.get, "/api/v1/keys?key=app/0")
    page = partial(program.get, "/api/v1/keys?prefix=app/&limit=50")
    for name, action in {"a new key": create, "a key": with_key, "a page": page}.items():
        yield Row(f"Console, {name}", action, [node.pid], repeats=20)
    if shutil.which("etcd"):
        yield from _etcd_rows(bench, size)

    pids = [node.pid]

    def watch() -> None:
        process = bench.popen("waypost key watch app/", stdout=subprocess.PIPE)
        pids.append(process.pid)
        assert len(list(itertools.islice(process.stdout, size))) == size

    yield Row("waypost key watch, per key", watch, pids, size, is_step=True)


def _etcd_rows(bench: Bench, size: int) -> Iterator[Row]:
    url = "http://127.0.0.1:2379"
    etcd = Api(bench.serve("etcd --data-dir etcd", 2379).pid, url)
    until(lambda: etcd.get("/health"))
    numbers = itertools.count()

    def new_key() -> dict[str, str]:
        name = f"app/{next(numbers)}"
        return {"key": base64_of(name.encode()), "value": base64_of(_VALUE.encode())}

    for batch in itertools.batched(range(size), 50, strict=False):
        etcd.send("POST", "/v3/kv/txn", {"success": [{"request_put": new_key()} for _ in batch]})

    read = partial(etcd.send, "POST", "/v3/kv/range")
    first = {"key": base64_of(b"app/0")}
    for name, action in {
        "a new key": lambda: etcd.send("POST", "/v3/kv/put", new_key()),
        "a key": partial(read, first),
        "a page": partial(read, first | {"range_end": base64_of(b"app0"), "limit": 50}),
    }.items():
        yield Row(f"Console, {name}", action, [etcd.pid], repeats=20, side="etcd")


GROUPS = Group(settings, (100, 5_000)), Group(store, (100, 5_000))
