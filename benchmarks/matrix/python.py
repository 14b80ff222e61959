"""The rows of the Python client. Each is a statement, which runs in a process of the build."""

import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial

from benchmarks.matrix.bench import PORT, Bench, Row, instance, until
from benchmarks.matrix.runner import Group

_INTERPRETER = """
import itertools, sys, urllib.request, httpx, requests, waypost
numbers = itertools.count()
for line in sys.stdin:
    count, statement = line.split(" ", 1)
    code = compile(statement, "row", "exec")
    try:
        for _ in range(int(count)):
            exec(code)
        print(flush=True)
    except Exception as error:
        print(repr(error), flush=True)
"""
_POLICIES = "least_response_time", "round_robin", "weighted", "affinity"
_STATEMENTS = {
    "register and deregister": ("client.register('new', port=8080).deregister()", 20),
    "ServiceRegistry.get_service": ("simple.get_service('big')", 500),
    "ServiceConsumer.get_service_url": ("consumer.get_service_url()", 500),
    "ServiceConsumer.call_service": ("consumer.call_service(consumer.get_service_url())", 50),
    "ServiceRegistry.register": (
        "simple.register('big', f'http://127.0.0.1:8080/{next(numbers)}')",
        5,
    ),
}
_STATEMENTS_PER_INSTANCE = {
    "resolve": "client.resolve('big')",
    "ServiceRegistry.get_services": "simple.get_services('big')",
    "connect and pick": "with waypost.connect(cache_dir=None) as new: new.service('big').pick()",
}
_CALLS = {
    "requests.get": "requests.get('{}').raise_for_status()",
    "httpx.get": "httpx.get('{}').raise_for_status()",
    "urlopen": "urllib.request.urlopen('{}').read()",
}


def interpreter(bench: Bench) -> tuple[int, Callable[..., None]]:
    """Return the id of a Python process, and a function that repeats a statement in it."""
    bench.write("interpreter.py", _INTERPRETER)
    pipe = subprocess.PIPE
    process = bench.popen("python interpreter.py", stdin=pipe, stdout=pipe, bufsize=0)

    def execute(statement: str, count: int = 1) -> None:
        process.stdin.write(f"{count} {statement}\n".encode())
        reply = process.stdout.readline()
        assert reply == b"\n", reply

    execute("pass")
    return process.pid, execute


def python(bench: Bench, size: int) -> Iterator[Row]:
    """The Python client and the simple classes, with a service of N instances."""
    bench.serve(bench.nginx_line(), PORT)
    node = bench.node(items=(instance("big", number) for number in range(size)))
    pid, execute = interpreter(bench)
    pids = [pid, node.pid]
    execute("import os; client = waypost.connect().blocking()")
    for policy in _POLICIES:
        key = "str(next(numbers))" if policy == "affinity" else None
        call = f"with view.call(key={key}): pass"
        execute("picker = waypost.connect(cache_dir=None).blocking()")
        execute(f"view = picker.service('big', policy='{policy}'); view.pick()")
        yield Row(f"A pick, {policy}", partial(execute, call, 1_000), [pid], 1_000)

        def change(call: str = call) -> None:
            node.change()
            execute(call)

        yield Row(f"A change and a pick, {policy}", change, [pid], repeats=10)
        execute("picker.close()")
    execute("simple = waypost.ServiceRegistry(os.environ['WAYPOST'])")
    node.register([instance("big", 0)])
    execute("consumer = waypost.ServiceConsumer('big', simple); consumer.get_service_url()")
    for name, statement in _STATEMENTS_PER_INSTANCE.items():
        yield Row(f"{name}, per instance", partial(execute, statement), pids, size)
    for name, (statement, count) in _STATEMENTS.items():
        yield Row(name, partial(execute, statement, count), pids, count)


def follow(bench: Bench, size: int) -> Iterator[Row]:
    """A Python client with a disk cache, which watches N instances that change twice a second."""
    bench.serve(bench.nginx_line(), PORT)
    node = bench.node(items=(instance("big", number) for number in range(size)))
    pid, execute = interpreter(bench)
    execute("client = waypost.connect().blocking(); events = client.watch('big').__enter__()")
    execute("next(events)", size)

    def change() -> None:
        node.change()
        execute("next(events)")
        time.sleep(0.5)

    # The row lasts long enough to include a write of the large service's file.
    yield Row("A change", change, [pid], repeats=24, is_step=True)


def calls(bench: Bench, _: int) -> Iterator[Row]:
    """Python calls without a session: by name, and with mutual TLS through the inbound proxy."""
    node = bench.node(items=[instance("plain", 0)])
    run = f"waypost run safe --port {PORT} --mtls --mtls-port 9443 -- {bench.nginx_line()}"
    provider = bench.serve(run, 9443)
    until(lambda: node.usable() == 2)
    pid, execute = interpreter(bench)

    def rows(url: str, suffix: str, **fields: str) -> Iterator[Row]:
        for name, statement in _CALLS.items():
            execute(statement.format(url))
            action = partial(execute, statement.format(url), 10)
            yield Row(f"{name} {suffix}", action, [pid, provider.pid], 10, **fields)

    hosts = {"by name": "plain", "with mutual TLS": "safe"}
    for suffix in hosts:
        yield from rows(f"http://127.0.0.1:{PORT}/", suffix, side="a fixed address")
    execute("waypost.instrument(); consumer = waypost.ServiceConsumer('safe')")
    for suffix, host in hosts.items():
        yield from rows(f"http://{host}.waypost/", suffix)
    for method in "GET", "POST":
        call = partial(
            execute, f"consumer.call_service(consumer.get_service_url(), '{method}')", 20
        )
        yield Row(f"call_service, {method} with mutual TLS", call, [pid, provider.pid], 20)


GROUPS = Group(python, (5, 3_000)), Group(follow, (500, 5_000)), Group(calls)
