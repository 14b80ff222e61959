"""Measure what ``waypost run`` adds to three servers, with a secured registry.

The figures are medians. CPU time and memory cover the whole process tree. Memory is the
proportional share without files, which is the cost of one more replica.
"""

import os
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks import tls
from benchmarks.calls.report import Table, print_table
from benchmarks.servers import ours

ROUNDS, SETTLE_S, IDLE_S, TIMEOUT_S = 5, 3.0, 3.4, 60.0
"""The idle time covers one heartbeat."""
FILES = {
    "api.py": "import fastapi\napp = fastapi.FastAPI()\napp.get('/')(lambda: 1)",
    "shop.py": """
from django import conf, http, urls
from django.core.wsgi import get_wsgi_application
conf.settings.configure(ROOT_URLCONF="shop", ALLOWED_HOSTS=["*"])
urlpatterns, app = [urls.path("", lambda _: http.HttpResponse())], get_wsgi_application()
""",
    "web.js": "require('http').createServer((_, out) => out.end())"
    ".listen(process.argv[2], '127.0.0.1')",
}
SERVERS = {
    "FastAPI on uvicorn": "{python} -m uvicorn api:app --port {port}",
    "Django on 4 gunicorn workers": "{python} -m gunicorn shop:app -w 4 -b 127.0.0.1:{port}",
    "Node": "node web.js {port}",
}
RUN = "{python} -m waypost run bench --port {port} -- "
ROWS = "First response, ms", "Registered, ms", "Idle CPU, ms/s", "Memory, MiB"


def _responds(port: int) -> bool:
    with (
        suppress(ConnectionError),
        socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client,
    ):
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return bool(client.recv(4096))
    return False


def _cpu_ms(tree: list[psutil.Process]) -> float:
    files = (file for each in tree for file in Path(f"/proc/{each.pid}/task").glob("*/schedstat"))
    return sum(int(file.read_text().split()[0]) for file in files) / 1e6


def _memory_mib(tree: list[psutil.Process]) -> float:
    texts = (Path(f"/proc/{each.pid}/smaps_rollup").read_text() for each in tree)
    return sum(int(text.partition("Pss_Anon:")[2].split()[0]) for text in texts) / 1024


def measure(line: str, directory: Path, registry: str) -> tuple[float, ...]:
    """Return the ``ROWS`` of one start. A plain server counts as registered once it responds."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = line.format(python=sys.executable, port=port).split()
    env = os.environ | {"WAYPOST": registry}
    with (log := directory / "log").open("w") as output:
        began_s = time.monotonic()
        process = psutil.Popen(command, cwd=directory, env=env, stdout=output, stderr=output)
    try:
        times_ms = []
        for condition in (
            lambda: _responds(port),
            lambda: RUN not in line or "registered bench/" in log.read_text().lower(),
        ):
            while not condition():
                assert time.monotonic() < began_s + TIMEOUT_S, log.read_text()
                time.sleep(0.005)
            times_ms.append((time.monotonic() - began_s) * 1000)
        time.sleep(SETTLE_S)
        before_ms = _cpu_ms(tree := [process, *process.children(recursive=True)])
        time.sleep(IDLE_S)
        return *times_ms, (_cpu_ms(tree) - before_ms) / IDLE_S, _memory_mib(tree)
    finally:
        for each in process, *process.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()


def compare(rounds: int) -> Iterator[Table]:
    """Yield a table for each server."""
    with (
        tls.secret_option() as secret,
        ours(*secret) as node,
        tempfile.TemporaryDirectory() as name,
    ):
        registry, directory = tls.enforce(node.native, secret), Path(name)
        for file, text in FILES.items():
            (directory / file).write_text(text)
        for server, line in SERVERS.items():
            if server == "Node" and not shutil.which("node"):
                print("Node is not installed.")
                continue
            alone, added = [], []
            for _ in range(rounds):
                plain, hosted = (measure(each, directory, registry) for each in (line, RUN + line))
                alone.append(dict(zip(ROWS, plain, strict=True)))
                rows = zip(ROWS, hosted, plain, strict=True)
                added.append({row: with_run - without for row, with_run, without in rows})
            yield Table(server, {"Alone": alone, "Added by `waypost run`": added}, {})


def main() -> None:
    for table in compare(ROUNDS):
        print_table(table)
