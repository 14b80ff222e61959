"""Follow the runbook on three secured nodes after a provider's registration has hit a bug.

python -m tests.system.procedures.failed_entry raft|paxos|etcd|switched DIRECTORY
"""

import contextlib
import logging
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import waypost
from tests.support.etcd import EtcdServer
from tests.support.namespaces import GATEWAY
from tests.support.waiting import poll_until
from tests.system.procedures.guides import DATA_DIR, GuideMachines, blocks

BUG = """
from waypost._base.protocol.native.commands import Register
from waypost._server.catalog.apply import COMMANDS

def register(catalog, command, real=COMMANDS[Register]):
    outcome = real(catalog, command)
    return 1 // 0 if command.instance.version == "bad" else outcome

COMMANDS[Register] = register
"""
WITH_BUG = sys.executable, "-c", f"{BUG}import runpy; runpy.run_module('waypost', {{}}, '__main__')"
CULPRIT = f"Register:orders by orders at {GATEWAY}"
SECRET = "--secret-file=waypost.secret"
TLS = "--etcd-ca=etcd.crt", "--etcd-cert=etcd.crt", "--etcd-key=etcd.key"


def start(m: GuideMachines, names: str, *more: str) -> None:
    for name in names:
        (log := m.directory / f"{name}.log").unlink(missing_ok=True)
        m.processes[name] = m.launch(name, *m.started_with[name], *more, command=WITH_BUG, log=log)


def admin(m: GuideMachines, name: str, *arguments: str) -> str:
    """Repeat a command until a node accepts it, and return its output."""

    def attempt() -> str:
        assert m.processes[name].is_running
        server = re.sub(r"@[^#]*", f"@{m.hosts[name]}", m.admin) or m.hosts[name]
        result = m.cli.run(*arguments, *([] if m.admin else [SECRET]), server=server)
        assert result.code != 64, result
        return "" if result.code else result.out.strip()

    return poll_until(attempt, f"{name} accepts {arguments}")


def wait_for_members(m: GuideMachines, names: str) -> None:
    def is_complete(name: str) -> bool:
        return admin(m, name, "cluster", "status").count('"role"') == len(names)

    poll_until(lambda: all('"ready"' in m.log(name) for name in names), "the nodes are ready")
    poll_until(lambda: all(map(is_complete, names)), f"the members are {names}")


def start_etcd(m: GuideMachines) -> str:
    request = "openssl req -x509 -newkey rsa:2048 -nodes -keyout etcd.key -out etcd.crt -subj /CN=e"
    address = f"-addext subjectAltName=IP:{GATEWAY}"
    subprocess.run(f"{request} {address}".split(), check=True, capture_output=True)
    files = {"cert": "etcd.crt", "key": "etcd.key", "trusted-ca": "etcd.crt"}
    options = (f"--{kind}-file={m.directory / name}" for kind, name in files.items())
    etcd = EtcdServer(m.directory, "etcd", *options, "--client-cert-auth", scheme="https")
    etcd.endpoint = etcd.endpoint.replace("127.0.0.1", GATEWAY)
    m.callback(etcd.stop)
    return f"--etcd={etcd.start().endpoint}"


def start_cluster(m: GuideMachines, engine: str) -> None:
    m.cli.run("cluster", "secret", "--output=waypost.secret")
    members = ",".join(f"{name}={m.hosts[name]}:8300" for name in "abc")
    etcd = start_etcd(m) if engine in ("etcd", "switched") else ""
    for name in "abc":
        own = [etcd] if engine == "etcd" else [f"--data-dir={name}", f"--cluster={members}"]
        own += TLS if etcd else [f"--engine={engine}"]
        m.started_with[name] = ["serve", f"--name={name}", f"--host={m.hosts[name]}", SECRET, *own]
    if engine == "etcd":
        assert m.cli.spawn("cluster", "init", etcd, *TLS).code == 0
    start(m, "abc")
    wait_for_members(m, "abc")
    if engine == "switched":
        admin(m, "a", "cluster", "switch", "--engine=etcd", etcd)
    m.admin = admin(m, "a", "allow", "ann", "--admin").removeprefix("WAYPOST=")
    m.service = admin(m, "a", "allow", "orders").removeprefix("WAYPOST=")


@contextlib.contextmanager
def calling(orders: waypost.BlockingService, provider: socket.socket) -> Iterator[None]:
    """Connect to the service throughout the block, and raise the error of a failed call."""
    done = threading.Event()

    def call() -> None:
        while not done.wait(0.02):
            instance = orders.pick()
            socket.create_connection((instance.host, instance.port)).close()
            provider.accept()[0].close()

    with ThreadPoolExecutor() as pool:
        calls = pool.submit(call)
        try:
            yield
        finally:
            done.set()
    calls.result()


def follow_runbook(m: GuideMachines, first: str, *, is_diskless: bool) -> None:
    options, copy, recover, move = blocks("Recover from a failed log entry").splitlines()
    others = "abc".replace(first, "")
    m.kill(*"abc")
    if is_diskless:
        start(m, first, "--accept-data-loss", "--shut-out=earlier-author")
        assert "Nothing was discarded" in m.failure(first)[1]
    for name in "abc":
        m.started_with[name] += options.split()
    if is_diskless:
        start(m, first)
        assert re.search(f"discards .*{CULPRIT}", m.failure(first)[1])
        start(m, first, "--accept-data-loss")
    else:
        subprocess.run(copy.replace(DATA_DIR, first).split(), check=True)
        assert CULPRIT in m.run(first, "waypost snapshot inspect", first, code=65).out
        assert re.search(f'discards [^"]*{CULPRIT}', m.run(first, recover, code=5).out)
        m.run(first, recover, "--accept-data-loss")
        start(m, first)
        for name in others:
            subprocess.run(move.replace(DATA_DIR, name).split(), check=True)
    poll_until(lambda: '"ready"' in m.log(first), "the first node is ready")
    start(m, others)
    wait_for_members(m, "abc")


def run(m: GuideMachines, engine: str) -> None:
    start_cluster(m, engine)
    listener = m.enter_context(socket.create_server((GATEWAY, 80)))
    client = m.enter_context(waypost.connect(m.service))
    provider = client.register("orders", host=GATEWAY, port=80, version="good")
    logging.getLogger("waypost").addHandler(logging.FileHandler("client.log"))

    def is_refused() -> bool:
        provider.update(version="bad")  # After a timeout, the client logs why and keeps retrying.
        return "--shut-out" in m.log("client")

    orders = client.service("orders")
    with calling(orders, listener):
        permanent = "--host=127.1.0.1", "--port=80", "--ttl=0"
        admin(m, "a", "register", "pay", "--id=earlier", *permanent)
        assert not is_refused()
        poll_until(lambda: sum(p.is_running for p in m.processes.values()) < 2, "two nodes exit")
        first = next(name for name in "abc" if not m.processes[name].is_running)
        assert re.search(rf"entry \d+ .*{CULPRIT}.*runbook.*Traceback.*in register", m.log(first))

        follow_runbook(m, first, is_diskless=engine == "etcd")

        poll_until(is_refused, "the provider has retried")
        for name in "abc":
            admin(m, name, "register", "pay", f"--id={name}", *permanent)
            assert '"earlier"' in admin(m, name, "resolve", "pay")
            assert '"good"' in admin(m, name, "resolve", "orders")
        admin(m, "a", "register", "orders", "--id=new", f"--host={GATEWAY}", "--port=80", "--ttl=0")
        poll_until(lambda: "new" in {each.id for each in orders.instances}, "the consumer follows")


def main(engine: str, directory: str) -> None:
    exec(BUG, {})  # The operator's commands run in this process.
    with GuideMachines(Path(directory)) as m:
        try:
            run(m, engine)
        finally:
            for log in sorted(Path().glob("*.log")):
                print(f"--- {log}", *log.read_text().splitlines()[-10:], sep="\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
