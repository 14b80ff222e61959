"""The rows of locks, and of the singletons that are built on them."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks.matrix.bench import Api, Bench, Row, until
from benchmarks.matrix.keys import clients, command_rows
from benchmarks.matrix.runner import Group

_IDLE_S = 2
_LOCK = "async with client.lock('app/free'): pass"
_TASKS = """
async def hold(client, name, until):
    async with client.lock(name):
        await until.wait()

async def take_turns(client, turns):
    for _ in range(turns):
        async with client.lock('app/queue'):
            pass
"""


def locks(bench: Bench, size: int) -> Iterator[Row]:
    """Locks in the Python client, 'waypost lock' and the lists, while N other locks are held."""
    node = bench.node()
    holder, executors = clients(bench)
    execute = executors["Blocking"]
    bench.write("turns.py", _TASKS)
    execute("from turns import hold, take_turns")

    def hold_all() -> None:
        holds = f"(hold(registry, f'app/{{n}}', asyncio.Event()) for n in range({size}))"
        execute(f"tasks = list(map(runner.get_loop().create_task, {holds}))")
        executors["asyncio"]("await asyncio.sleep(0)")
        last = f"/api/v1/keys?key=app/{size - 1}"
        until(lambda: node.get(last).json()["keys"])

    pids = [holder, node.pid]
    yield Row("Taking N locks at once, per lock", hold_all, pids, size, is_step=True)
    yield Row("A held lock, per second", partial(time.sleep, _IDLE_S), pids, size * _IDLE_S)

    for kind, execute in executors.items():
        yield Row(f"{kind}, lock and release", partial(execute, _LOCK, 30), pids, 30)
    yield from command_rows(bench, node, "lock app/free -- true")
    listing = partial(bench.run, "waypost key list", on_terminal=True)
    yield Row("waypost key list, per lock", listing, [node.pid], size)
    page = partial(node.get, "/api/v1/keys?limit=10")
    yield Row("Console, a page of locks", page, [node.pid], repeats=5)


def waiters(bench: Bench, size: int) -> Iterator[Row]:
    """One lock that N tasks of a client, or N clients, pass around."""
    node = bench.node()
    pid, executors = clients(bench)
    pids = [pid, node.pid]
    execute = executors["Blocking"]
    bench.write("turns.py", _TASKS)
    execute("from turns import hold, take_turns")
    execute(f"many = [connect() for _ in range({size})]")

    turns = max(2, 80 // size)
    for name, takers in {"tasks": f"[client] * {size}", "clients": "many"}.items():
        statement = f"await asyncio.gather(*(take_turns(each, {turns}) for each in {takers}))"
        action = partial(executors["asyncio"], statement)
        yield Row(f"A turn among {name}", action, pids, size * turns)

    holds = "(hold(each, 'app/queue', asyncio.Event()) for each in many)"
    execute(f"tasks = list(map(runner.get_loop().create_task, {holds}))")
    wait = partial(executors["asyncio"], f"await asyncio.sleep({_IDLE_S})")
    yield Row("A waiting client, per second", wait, pids, size * _IDLE_S)


def sessions(bench: Bench, size: int) -> Iterator[Row]:
    """Sessions and their locks through the Consul API, with N sessions that each hold a lock."""

    def rows(api: Api, **side: str) -> Iterator[Row]:
        def lock(name: object) -> str:
            body = {"TTL": "1h", "LockDelay": "0s"}
            session = api.send("PUT", "/v1/session/create", body).json()["ID"]
            assert api.send("PUT", f"/v1/kv/app/{name}?acquire={session}").json()
            return session

        def lock_and_destroy() -> None:
            api.send("PUT", f"/v1/session/destroy/{lock('free')}")

        # Consul refuses sessions until it has registered its own node.
        until(lambda: lock("first"))
        first, *_ = map(lock, range(size))
        row = partial(Row, pids=[api.pid], **side)
        yield row("A new session locks and ends", lock_and_destroy, repeats=20)
        yield row("A renewal", partial(api.send, "PUT", f"/v1/session/renew/{first}"), repeats=20)
        listing = partial(api.get, "/v1/session/list")
        yield row("List after a change, per session", listing, units=size, before=lock_and_destroy)
        yield row("An idle second", partial(time.sleep, 1))

    yield from rows(bench.as_program(bench.node("--with consul")))
    if shutil.which("consul"):
        yield from rows(bench.consul(), side="Consul in memory")


def _workers(count: int, *, singleton: bool = True) -> str:
    """Return a ``services.toml`` whose workers each leave a file when they start."""
    text = 'source = "shop"\n'
    for number in range(count):
        text += (
            f"[workers.w{number}]\ncommand = \"sh -c 'touch started{number}; exec sleep 600'\"\n"
        )
        text += f"singleton = {str(singleton).lower()}\n"
    return text


def singletons(bench: Bench, size: int) -> Iterator[Row]:
    """'waypost ps' and the console's API, with N deployed singletons on three machines."""
    node = bench.node()
    bench.write("services.toml", _workers(size))
    bench.run("waypost apply services.toml")
    script = Path(__file__).with_name("standbys.py")
    replicas = bench.popen(f"WAYPOST='{bench.admin}' python -P {script} {size}")

    def has_all_roles() -> bool:
        assert replicas.poll() is None, "The replicas have ended."
        text = node.get("/api/v1/applications").text
        return text.count('"label":"standby"') == 2 * size and '"missing":1' not in text

    until(has_all_roles, 0.5)
    row = partial(Row, pids=[node.pid], units=size)
    for words in "ps", "list workers":
        run = partial(bench.run, f"waypost {words}")
        yield row(f"waypost {words}, per singleton", partial(run, on_terminal=True))
        yield row(f"waypost {words}, per singleton", run, side="piped")
    for path in "applications", "programs":
        yield row(f"Console, {path}, per singleton", partial(node.get, f"/api/v1/{path}"))
    yield row("The node's idle second, per singleton", partial(time.sleep, 1))


def standbys(bench: Bench, size: int) -> Iterator[Row]:
    """'waypost up' with N singletons, and the takeover by one of N standbys of 'waypost run'."""

    def forget_starts() -> None:
        for file in bench.directory.glob("started*"):
            file.unlink()

    starts = " && ".join(f"test -e started{number}" for number in range(size))
    up = partial(bench.run, f"waypost up -- sh -c 'until {starts}; do sleep 0.2; done'")
    for singleton, side in (True, {}), (False, {"side": "ordinary workers"}):
        bench.write("services.toml", _workers(size, singleton=singleton))
        yield Row("waypost up, per singleton", up, units=size, before=forget_starts, **side)

    node = bench.node()
    bench.write("services.toml", _workers(1))
    bench.run("waypost apply services.toml")

    def start() -> subprocess.Popen[bytes]:
        line = f"WAYPOST='{bench.admin}' waypost run --file services.toml w0"
        process = bench.popen(line, stderr=subprocess.PIPE)
        bench.callback(process.terminate)
        assert b"its lock" in process.stderr.readline()
        return process

    active = start()
    waiting = [start() for _ in range(size)]
    pids = [node.pid, *(process.pid for process in waiting)]
    idle = partial(time.sleep, _IDLE_S)
    yield Row("A standby, per second", idle, pids, size * _IDLE_S)

    def take_over() -> None:
        assert active.poll() is None, "The active replica has already lost its lock."
        active.terminate()
        until((bench.directory / "started0").exists, 0.01)

    yield Row("A takeover", take_over, pids, before=forget_starts, is_step=True)


GROUPS = (
    Group(locks, (10, 500)),
    Group(waiters, (4, 80)),
    Group(sessions, (20, 600)),
    Group(singletons, (3, 40)),
    Group(standbys, (2, 4)),
)
