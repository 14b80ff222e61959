"""Mutual TLS on three secured nodes, where the replicas and the callers have their own machines."""

import json
import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import cycle, takewhile
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil

from tests.interop.proxy.scenarios import HERE, NODES, caller_command
from tests.support.clients.xds import programs as xds
from tests.support.downloads import go_program, installed, java_class_path, node_command
from tests.support.namespaces import BRIDGE, Network
from tests.support.processes import WAYPOST, Process
from tests.system.deployment.hosts import Hosts, wait_for
from tests.system.deployment.registries import RaftRegistry
from waypost._client.consumer.certificate import Certificate

PROGRAMS = sys.executable, str(HERE / "mutual_tls_programs.py")
UVICORN = sys.executable, "-m", "uvicorn", "--app-dir", str(HERE), "mutual_tls_programs:app"
LANGUAGES = "go", "java", "node"
SERVICES = "orders", "prices", "catalog", "cache"
PAYLOADS = b"\r\n\r\ntea", b"python-payload", b"grpc-payload", b"redis-payload"
SUCCESS = re.compile(r"(GET|POST) 200 .*|\S+ ok")
DAY_S = 86_400


def grpc_commands(directory: Path) -> dict[str, list[str]]:
    """Return the gRPC service in each language. The first call downloads and compiles them."""
    class_path = java_class_path(xds.HERE / "pom.xml", HERE / "GrpcService.java")
    return {
        "go": [go_program(HERE / "grpc_service.go", xds.GRPC_GO)],
        "java": [*xds.SMALL_JAVA, "-cp", class_path, "GrpcService"],
        "node": node_command(directory, HERE / "grpc_service.js", *xds.GRPC_JS),
    }


class Replica(NamedTuple):
    """A program. In its command, HOST stands for the address on which it listens."""

    service: str
    machine: str
    port: int
    command: tuple[str, ...]
    options: tuple[str, ...] = ()
    """The further options of ``--mtls``."""


class Application:
    """Replicas, and callers that call them continuously."""

    def __init__(self, hosts: Hosts, *, has_clocks: bool = False) -> None:
        self.hosts = hosts
        self.registry = RaftRegistry(hosts, "near", NODES)
        self.registry.start()
        grants = {name: ["--register", name] for name in (*SERVICES, "db")}
        grants["web"] = [word for name in grants for word in ("--calls", name)]
        self.tokens = {
            name: hosts.write_private(f"{name}.token", self.registry.allow(name, *options))
            for name, options in grants.items()
        }
        self.replicas: dict[Replica, Process] = {}
        self.callers: list[Process] = []
        self._clocks = {
            name: hosts.adjustable_clock(name) for name in ("one", "two", "web") if has_clocks
        }

    def start(self, machine: str, identity: str, *command: str, **env: str) -> Process:
        env |= self._clocks.get(machine, {})
        return self.hosts.start(machine, f"@{self.tokens[identity]}", *command, **env)

    def restart(self, replica: Replica, *, has_mtls: bool, is_registry_up: bool = True) -> None:
        """Replace a replica as a rolling update does."""
        if replica in self.replicas:
            self.replicas[replica].stop()
        host, port = "127.0.0.1" if has_mtls else "0.0.0.0", str(replica.port)
        run = "run", replica.service, "--port", port, *(("--mtls", *replica.options) * has_mtls)
        command = [word.replace("HOST", host) for word in replica.command]
        env = {"HOST": host, "PORT": port, "NAME": "grpc-payload"}
        process = self.start(
            replica.machine, replica.service, *WAYPOST, *run, "--", *command, **env
        )
        self.replicas[replica] = process
        text = "Waypost registered" if is_registry_up else "is not registered yet"
        process.expect(lambda: text in process.err, "it registers", timeout_s=120)

    def call(self, *command: str, **upstreams: str) -> Process:
        options = [word for name in upstreams for word in ("--upstream", name)]
        env = upstreams | {"CALLS": "30000", "TIMEOUT_S": "60", "PAUSE_MS": "50"}
        self.callers.append(
            self.start("web", "web", *WAYPOST, "run", *options, "--", *command, **env)
        )
        return self.callers[-1]

    def expect_calls(self, count: int = 40) -> None:
        """Wait for further calls of every kind, and check that none has failed so far."""

        def counts() -> Counter[tuple[int, str]]:
            running = (each for each in self.callers if each.is_running)
            return Counter((e.pid, line.split()[0]) for e in running for line in _lines(e))

        wait_for(lambda: all(each.out for each in self.callers), "every caller has started")
        before = counts()
        wait_for(lambda: min((counts() - before)[key] for key in before) >= count, "calls continue")
        for caller in self.callers:
            failures = Counter(line for line in _lines(caller) if not SUCCESS.fullmatch(line))
            assert not failures, (failures, caller)
        for process in *self.callers, *self.replicas.values():
            assert "Traceback" not in process.err, process

    def readable_payloads(self) -> set[bytes]:
        """Capture the traffic between the machines during some calls."""
        file = self.hosts.directory / "capture"
        command = installed("tcpdump", "tcpdump"), "-i", BRIDGE, "-U", "-Z", "root", "-w", str(file)
        with Process(command) as capture:
            capture.wait_for_stderr("listening")
            self.expect_calls()
            capture.stop()
        packets = file.read_bytes()
        return {payload for payload in PAYLOADS if payload in packets}


def _lines(process: Process) -> list[str]:
    return process.out.split("\n")[:-1]


def _prices(machine: str) -> Replica:
    return Replica("prices", machine, 8000, (*UVICORN, "--host", "HOST", "--no-access-log"))


def switching(hosts: Hosts) -> None:
    commands, app = grpc_commands(hosts.directory), Application(hosts)
    redis = installed("redis-server", "redis-server"), "--bind", "HOST", "--protected-mode", "no"
    orders = "node", str(HERE / "orders.js"), "8001"  # It always listens on all addresses.
    replicas = [
        Replica("catalog", machine, 3550 + number, tuple(commands[language]))
        for number, (language, machine) in enumerate(
            zip(LANGUAGES, ("one", "two", "one"), strict=True)
        )
    ]
    for machine in "one", "two":
        replicas.append(Replica("orders", machine, 8001, orders, ("--mtls-port", "8443")))
        replicas += [_prices(machine), Replica("cache", machine, 6379, (*redis, "--save", ""))]
    for replica in replicas:
        app.restart(replica, has_mtls=False)
    for port, language in enumerate(LANGUAGES, 4000):
        app.call(*caller_command(language), ORDERS_URL="http://orders.waypost/")
        run = *WAYPOST, "run", "--upstream", "CATALOG_ADDR", "--", *commands[language]
        app.start("web", "web", *run, PORT=str(port), CATALOG_ADDR="catalog.waypost:3550")
    through_others = (f"127.0.0.1:{port}" for port in range(4000, 4003))
    cache = "redis://cache.waypost:6379"
    app.call(*PROGRAMS, "http", "redis", "catalog.waypost", *through_others, CACHE_URL=cache)
    assert app.readable_payloads() == set(PAYLOADS)

    for replica in replicas:
        app.restart(replica, has_mtls=True)
        app.expect_calls(10)
    for service in SERVICES:
        app.registry.run("mtls", service, "--enforce")
    assert app.readable_payloads() == set()
    for replica in replicas:
        app.restart(replica, has_mtls=True)

    def verified() -> set[str]:
        edges = (app.registry.api("graph") or {}).get("dependencies", ())
        return {each["service"] for each in edges if each["mtls"] == "verified"}

    wait_for(lambda: verified() == set(SERVICES), "the graph shows verified calls")
    for service in SERVICES:
        app.registry.run("mtls", service, "--back")
    for replica in replicas:
        app.restart(replica, has_mtls=False)
    assert app.readable_payloads() == set(PAYLOADS)
    print(sum(len(_lines(each)) for each in app.callers), "calls")


def switching_with_faults(hosts: Hosts) -> None:
    """Enforce and go back, while the processes pause for 2 s in turn and the leader is killed."""
    commands, app = grpc_commands(hosts.directory), Application(hosts)
    redis = installed("redis-server", "redis-server"), "--bind", "HOST", "--protected-mode", "no"
    replicas = [
        _prices("one"),
        _prices("two"),
        Replica("catalog", "one", 3550, tuple(commands["go"])),
        Replica("catalog", "two", 3550, tuple(commands["node"])),
        Replica("cache", "one", 6379, (*redis, "--save", "")),
        Replica("db", "two", 5432, _postgres(hosts), ("--stop-signal", "INT")),
    ]
    for replica in replicas:
        app.restart(replica, has_mtls=True)
    urls = {"CACHE_URL": "redis://cache.waypost", "DB_URL": "postgresql://postgres@db.waypost"}
    app.call(*PROGRAMS, "http", "catalog.waypost", "redis", "postgres", **urls)
    app.call(*PROGRAMS, "$CATALOG_ADDR", CATALOG_ADDR="catalog.waypost:3550")
    app.call(*caller_command("go"), ORDERS_URL="http://prices.waypost/")
    app.expect_calls(10)
    registry, has_ended = app.registry, threading.Event()

    def pause_in_turn() -> None:
        for process in takewhile(lambda _: not has_ended.wait(0.5), cycle(processes)):
            family = [parent := psutil.Process(process.pid), *parent.children(recursive=True)]
            for action in psutil.Process.suspend, psutil.Process.resume:
                for each in family:
                    with suppress(psutil.NoSuchProcess):
                        action(each)
                time.sleep(2 if action is psutil.Process.suspend else 0)

    processes = [*app.replicas.values(), *app.callers]
    with ThreadPoolExecutor() as threads:
        pausing = threads.submit(pause_in_turn)
        try:
            for option in ("--enforce", "--back") * 2:
                for service in "prices", "catalog", "cache", "db":
                    leader = wait_for(registry.leader, "there is a leader")
                    others = ",".join(hosts.ips[name] for name in NODES if name != leader)
                    login = re.sub("@.*#", f"@{others}#", registry.admin)
                    switch = threads.submit(hosts.run, "mtls", service, option, server=login)
                    time.sleep(random.uniform(0, 2))
                    registry.nodes[leader].kill()
                    assert json.loads(switch.result())["is_enforced"] == (option == "--enforce")
                    registry.nodes[leader].start()
                    wait_for(partial(hosts.is_ready, leader), "the node is ready")
                app.expect_calls(10)
        finally:
            has_ended.set()
        pausing.result()
    app.expect_calls(10)
    print(dict(Counter(line.split()[0] for each in app.callers for line in _lines(each))))


def _postgres(hosts: Hosts) -> tuple[str, ...]:
    """Create a database, and return its command. PostgreSQL refuses to run as root."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    nobody = "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"
    data = hosts.enter_context(tempfile.TemporaryDirectory())
    shutil.chown(data, 65534)
    initdb = programs / "initdb", "-D", data, "-U", "postgres", "--no-sync"
    subprocess.run([*nobody, *initdb], check=True, capture_output=True, cwd=data)
    Path(data, "pg_hba.conf").write_text("host all all samehost trust\n")
    return *nobody, str(programs / "postgres"), "-D", data, "-h", "HOST", "-k", data


def time_passes(hosts: Hosts) -> None:
    """The wall clocks jump. OpenSSL checks certificates against them, unlike virtual time."""
    app = Application(hosts, has_clocks=True)
    skews_s = {"one": -900, "two": 900, "web": -900, "a": 900}
    registry, replicas, day = app.registry, [_prices("one"), _prices("two")], 0

    def advance(days: int) -> None:
        nonlocal day
        day += days
        # The nodes come last, so that no certificate is from a peer's future.
        for machines in ("one", "two", "web"), NODES:
            for machine in machines:
                hosts.set_clock(machine, day * DAY_S + skews_s.get(machine, 0))
            time.sleep(1.5)  # libfaketime reads the file once per second.

    def start_callers() -> None:
        app.call(*PROGRAMS, "http")
        app.call(*caller_command("go"), ORDERS_URL="http://prices.waypost/")

    def newest(machine: str) -> Certificate:
        files = (hosts.directory / machine).rglob("*.certificate")
        found = (msgspec.msgpack.decode(file.read_bytes(), type=Certificate) for file in files)
        return max(found, key=lambda each: each.issued_at)

    def expect_renewals(roots: int = 1) -> None:
        def is_renewed(certificate: Certificate) -> bool:
            is_new = certificate.issued_at > time.time() + (day - 0.5) * DAY_S
            return is_new and certificate.signed.roots.count(b"BEGIN") == roots

        wait_for(lambda: all(is_renewed(newest(e)) for e in ("one", "two", "web")), "all renew")
        app.expect_calls()

    advance(0)
    registry.run("mtls", "prices", "--enforce", "--anyway")
    for replica in replicas:
        app.restart(replica, has_mtls=True)
    start_callers()
    app.expect_calls()
    while day < 30:
        expect_renewals()
        advance(2)

    new_secret = hosts.write_private("new.secret", hosts.run("cluster", "secret"))
    registry.run("cluster", "rotate", "--to", str(new_secret))
    new_secret.replace(new_secret.with_name("near.secret"))
    app.expect_calls(100)  # The instances have both roots, and the callers only the old one.
    fingerprint = registry.allow("other").rpartition("#")[2]
    for file in app.tokens.values():
        file.write_text(f"{file.read_text().rpartition('#')[0]}#{fingerprint}")
    for name, node in registry.nodes.items():
        node.restart()
        wait_for(lambda name=name: hosts.is_ready(name), "the node is ready")  # type: ignore[misc]
    advance(2)
    expect_renewals(roots=2)
    registry.run("cluster", "rotate", "--finish")
    advance(2)
    expect_renewals()

    registry.save_backup()
    registry.restore_backup()
    advance(2)
    expect_renewals()

    for node in registry.nodes.values():
        node.kill()
    advance(5)
    app.expect_calls()
    app.callers[0].expect(lambda: "cannot be renewed" in app.callers[0].err, "it warns")
    for caller in app.callers:
        caller.stop()
    for replica in replicas:
        app.restart(replica, has_mtls=True, is_registry_up=False)
    start_callers()
    app.expect_calls()

    for node in registry.nodes.values():
        node.start()
    expect_renewals()
    print(sum(len(_lines(each)) for each in app.callers), "calls in", day, "days")


def main() -> None:
    directory, scenario = sys.argv[1:]
    with (
        Network([*NODES, "one", "two", "web"]) as network,
        Hosts(network, Path(directory, "hosts")) as hosts,
    ):
        globals()[scenario](hosts)


if __name__ == "__main__":
    main()
