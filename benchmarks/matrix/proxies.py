"""The rows of the local proxy, beside HAProxy with one thread. Only the proxies count."""

import glob
import os
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial

from benchmarks.calls.programs import installed
from benchmarks.matrix.bench import PORT, Api, Bench, Row, instance, until
from benchmarks.matrix.runner import Group
from benchmarks.rounds import OURS

_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"


def _proxies(bench: Bench, node: Api, ports: dict[str, int]) -> Iterator[tuple[str, int, int]]:
    """Proxy each ``SCHEME://NAME`` to a port. Yield each side, its pid and its offset to them."""
    upstreams, lines = [], ["global", "nbthread 1", "maxconn 500"]
    for url, port in ports.items():
        mode, name = url.split("://")
        node.register([instance(name, 0, host="127.0.0.1", port=port)])
        upstreams.append(f"{url.removeprefix('http://')}:{port + 1_000}")
        lines += [f"listen {name}", f"mode {mode}", f"bind 127.0.0.1:{port + 2_000}"]
        lines.append(f"server one 127.0.0.1:{port}")
    yield OURS, bench.serve(f"waypost proxy {' '.join(upstreams)}", port + 1_000).pid, 1_000
    if shutil.which("haproxy"):
        bench.write("haproxy.cfg", "\n".join([*lines, ""]))
        yield "HAProxy", bench.serve("haproxy -f haproxy.cfg", port + 2_000).pid, 2_000


def _serve_chunks(listener: socket.socket, count: int) -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    while listener.fileno() >= 0:
        with listener.accept()[0] as connection:
            if connection.recv(4_096):
                connection.sendall(head + b"20\r\n%32d\r\n" % 0 * count + b"0\r\n\r\n")


def _http_rows(bench: Bench, size: int, port: int, row: Callable[..., Row]) -> Iterator[Row]:
    api, body = Api(0, f"http://127.0.0.1:{port}"), "x" * 1_000 * size
    bench.write("body", body)

    def connect() -> None:
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert b" 200 " in connection.recv(4_096)

    yield row("A request", partial(api.get, "/"), repeats=100)
    yield row("A request on a new connection", connect, repeats=100)
    yield row("A download, per kB", partial(api.get, "/files/body"), units=size, repeats=3)
    yield row("An upload, per kB", partial(api.send, "POST", "/", body), units=size, repeats=3)


def proxy(bench: Bench, size: int) -> Iterator[Row]:
    """HTTP through the proxy, with bodies of N kB and streams of N small chunks."""
    bench.serve(bench.nginx_line(), PORT)
    listener = bench.enter_context(socket.create_server(("127.0.0.1", 0)))
    threading.Thread(target=_serve_chunks, args=(listener, size), daemon=True).start()
    ports = {"http://web": PORT, "http://chunks": (chunks := listener.getsockname()[1])}
    for side, pid, offset in _proxies(bench, bench.node(), ports):
        yield from _http_rows(bench, size, PORT + offset, partial(Row, pids=[pid], side=side))
        stream = partial(Api(0, f"http://127.0.0.1:{chunks + offset}").get, "/")
        yield Row("A stream, per chunk", stream, [pid], size, side=side)


def mtls(bench: Bench, size: int) -> Iterator[Row]:
    """HTTP through both proxies with mutual TLS, with bodies of N kB."""
    node = bench.node()
    run = f"waypost run web --port {PORT} --mtls --mtls-port 9443 -- {bench.nginx_line()}"
    pids = [bench.serve(run, 9443).pid]
    until(node.usable)
    pids.append(bench.serve("waypost proxy web:9000", 9000).pid)
    yield from _http_rows(bench, size, 9000, partial(Row, pids=pids))


def databases(bench: Bench, size: int) -> Iterator[Row]:
    """Redis and PostgreSQL through the proxy, with values of N bytes and results of N/10 rows."""
    bench.serve(f"{installed('redis-server', 'redis')} --save ''", 6379)
    if not (folders := glob.glob("/usr/lib/postgresql/*/bin")):
        raise RuntimeError("PostgreSQL is not installed. Run 'apt-get install postgresql'.")
    # PostgreSQL refuses to run as root.
    bench.directory.chmod(0o711)
    (bench.directory / "tables").mkdir()
    os.chown(bench.directory / "tables", 65534, 65534)
    bench.load(f"{_NOBODY} {max(folders)}/initdb --no-sync --username app tables")
    bench.serve(f"{_NOBODY} {max(folders)}/postgres -D tables -k ''", 5432)
    bench.write("one.sql", "SELECT 1")
    bench.write("rows.sql", f"SELECT n, md5(n::text) FROM generate_series(1, {size // 10}) n")
    ports = {"tcp://redis": 6379, "tcp://postgres": 5432}
    for side, pid, offset in _proxies(bench, bench.node(), ports):
        redis = f"redis-benchmark -p {6379 + offset} -q -t set,get -c"
        postgres = f"pgbench -h 127.0.0.1 -p {5432 + offset} -U app -n postgres -f"
        for name, (line, units) in {
            "Redis, a command": (f"{redis} 1 -n 250", 500),
            "Redis, a command among 20 clients": (f"{redis} 20 -n 1000", 2_000),
            "Redis, a value, per kB": (f"{redis} 1 -n 50 -d {size}", size / 10),
            "PostgreSQL, a query": (f"{postgres} one.sql -t 300", 300),
            "PostgreSQL, a result, per row": (f"{postgres} rows.sql -t 10", size),
            "PostgreSQL, a new connection": (f"{postgres} one.sql -t 20 --connect", 20),
        }.items():
            yield Row(name, partial(bench.load, line), [pid], units, side=side)


GROUPS = Group(proxy, (60, 6_000)), Group(mtls, (60, 6_000)), Group(databases, (300, 60_000))
