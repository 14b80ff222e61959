"""Compare this build with the build of another commit, and with etcd and Consul.

    python -m benchmarks etcd cluster consul scale micro --against COMMIT [--rounds 5]

The other commit is checked out into a temporary directory, and each build gets its own virtual
environment. The speed of a machine drifts, so each round measures all sides and the result is the
median of the per-round ratios. A ratio above 1 always means that this build is better, including
for memory use and p99 latency.

etcd and Consul are included if they are installed. Set ``WAYPOST_BENCH_ETCD`` to a comma-separated
list of etcd executables, and ``WAYPOST_BENCH_CONSUL`` to the Consul executable.
"""

import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks import consul, load, tls
from benchmarks.clusters import etcd_cluster, our_cluster
from benchmarks.etcd import posted, put_bodies, register_ten, wrk
from benchmarks.servers import Ours, etcd, etcd_version, ours, processor_s

ROOT = Path(__file__).parents[1]
RATIO_MIN = 0.95
"""The lowest passing ratio to the other build. It leaves room for noise between rounds."""
SECONDS = 3
"""The duration of each load. It is short, so that all sides run under similar conditions."""
SHAPES = {"500 x 1": load.SINGLE, "bulk": load.IN_BULK}
ONE_AT_A_TIME = {"bulk, 8 x 1": load.IN_BULK._replace(window=1)}
"""A bulk load with as many requests in flight as the etcd load, so latencies are comparable."""
Speeds = dict[str, float]
"""Maps the name of a measurement to its rate per second. Higher is always better."""


class Build(NamedTuple):
    """A checkout of Waypost, and a Python interpreter in which it is installed."""

    name: str
    root: Path
    python: str

    def run(self, *arguments: str, **environment: str) -> str:
        """Run this build's Python with the given arguments, and return its standard output."""
        done = subprocess.run(
            [self.python, *arguments],
            cwd=self.root,
            env={**os.environ, **environment},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(
                f"The command '{' '.join(arguments)}' failed in {self.name}: {done.stderr[-2000:]}"
            )
        return done.stdout


@contextlib.contextmanager
def installed(name: str, root: Path) -> Iterator[Build]:
    """Install a checkout in a new environment.

    Both builds need one. The development environment has optional packages that enable more APIs,
    so a server started from it is not comparable with a server that has only ``waypost[server]``.
    """
    with tempfile.TemporaryDirectory() as venv:
        print(f"Installing {name} …", flush=True)
        subprocess.run([sys.executable, "-m", "venv", venv], check=True)
        python = f"{venv}/bin/python"
        pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        # For a commit that predates the extra, pip warns and installs the server anyway.
        subprocess.run([*pip, "--editable", f"{root}[server]"], check=True)
        build = Build(name, root, python)
        imported = build.run("-c", "import waypost; print(waypost.__file__)").strip()
        if not Path(imported).resolve().is_relative_to(root.resolve()):
            raise RuntimeError(f"The build of {name} imports {imported}. Unset PYTHONPATH.")
        yield build


@contextlib.contextmanager
def checked_out(commit: str) -> Iterator[Build]:
    """Check out a commit into a temporary directory and install it."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory) / "build"
        git = ["git", "-C", str(ROOT), "worktree"]
        subprocess.run([*git, "add", "--quiet", "--detach", str(root), commit], check=True)
        try:
            with installed(commit, root) as build:
                yield build
        finally:
            subprocess.run([*git, "remove", "--force", str(root)], check=True)


@contextlib.contextmanager
def both(name: str, other: str) -> Iterator[tuple[Build, Build]]:
    """Yield this build and another one, which is a commit or a checkout that has a ``.venv``.

    For a checkout, nothing is installed, and this build runs in the current environment.
    """
    root = Path(other).resolve()
    if (python := root / ".venv/bin/python").exists():
        yield Build(name, ROOT, sys.executable), Build(root.name, root, str(python))
    else:
        with installed(name, ROOT) as here, checked_out(other) as build:
            yield here, build


def _rate_and_p99(name: str, per_second: float, p99_ms: float, *_: float) -> Speeds:
    return {name: per_second, f"{name}: 1/p99": 1000 / p99_ms}


def _registrations(address: str, shapes: dict[str, load.Shape], prefix: str = "") -> Speeds:
    speeds: Speeds = {}
    for name, shape in shapes.items():
        speeds |= _rate_and_p99(prefix + name, *load.registrations(address, shape, SECONDS))
    return speeds


def _etcd(build: Build) -> Speeds:
    speeds: Speeds = {}
    for name, shape in SHAPES.items():
        with ours(python=build.python) as registry:
            loaded = load.registrations(registry.native, shape, SECONDS, registry.process.pid)
            if shape is load.IN_BULK:
                speeds |= _registrations(registry.native, ONE_AT_A_TIME)
        speeds |= _rate_and_p99(name, *loaded)
        speeds[f"registrations per CPU second, {name}"] = loaded.per_processor_s
    with ours(python=build.python) as registry:
        speeds["renewals"] = registry.bench("renew", SECONDS)
        register_ten(registry.http)
        url = f"http://{registry.http}/api/v1/services/bench-ten"
        speeds["HTTP resolves, 10 instances"], _ = wrk(url, connections=64, seconds=SECONDS)
        speeds["waypost resolve from a shell"] = _shell_resolves(build, registry)
    return speeds


def _tls(build: Build) -> Speeds:
    """Measure CPU per request in plaintext, then with TLS, a service token and an audit trail."""
    speeds: Speeds = {}
    with ours(python=build.python) as registry:
        for operation in ("write", "resolve"):
            speeds[f"{operation}s per CPU second, 8 x 64"] = _per_processor_s(registry, operation)
    with (
        tls.secret_option() as secret,
        ours(*secret, *tls.HIGH_LIMITS, python=build.python) as registry,
    ):
        connection_string = tls.enforce(registry.native, secret)
        for operation in ("write", "resolve"):
            speed = _per_processor_s(registry, operation, connection_string)
            speeds[f"TLS {operation}s per CPU second, 8 x 64"] = speed
    return speeds


def _per_processor_s(registry: Ours, operation: str, line: str = "") -> float:
    before = processor_s(registry.process.pid)
    operations = registry.bench(operation, SECONDS, line) * SECONDS
    return operations / (processor_s(registry.process.pid) - before)


def _shell_resolves(build: Build, registry: Ours) -> float:
    command = ("-m", "waypost", "resolve", "bench-ten", "--server", registry.native)
    took = []
    for _ in range(7):
        began = time.perf_counter()
        build.run(*command)
        took.append(time.perf_counter() - began)
    return 1 / statistics.median(took)


def _cluster(build: Build) -> Speeds:
    speeds: Speeds = {}
    for engine in ("raft", "paxos"):
        with our_cluster(engine, build.python) as cluster:
            leader = cluster.leader()
            register_ten(cluster.http(leader))
            url = f"http://{cluster.http(leader)}/api/v1/services/bench-ten"
            rate, _ = wrk(f"{url}?consistency=linearizable", connections=64, seconds=SECONDS)
            speeds[f"{engine}: linearizable resolves"] = rate
            shapes = SHAPES | ONE_AT_A_TIME if engine == "raft" else SHAPES
            speeds |= _registrations(cluster.native(leader), shapes, f"{engine}: ")
    return speeds


def _scale(build: Build) -> Speeds:
    output = build.run("-m", "benchmarks.scale", WAYPOST_SCALE="100000", PYTHONPATH=str(build.root))
    found = {
        name: re.search(rf"^  {name} +([\d.]+)", output, re.MULTILINE)
        for name in ("load, durable", "snapshot", "restart", "memory")
    }
    return {f"scale: {name}": 1 / float(each[1]) for name, each in found.items() if each}


def _micro(build: Build) -> Speeds:
    speeds: Speeds = {}
    output = json.loads(build.run("benchmarks/micro_catalog.py", "50000", "--json"))
    speeds |= {
        f"catalog: {name.removesuffix('_ns')}": 1e9 / ns
        for name, ns in output.items()
        if name.endswith("_ns")
    }
    for each in json.loads(build.run("benchmarks/micro_pick.py", "--json"))["figures"]:
        if each["instances"] == 1_000:
            speeds[f"pick: {each['policy']}"] = 1e9 / each["pick_ns"]
    return speeds


MEASURES: dict[str, Callable[[Build], Speeds]] = {
    "etcd": _etcd,
    "cluster": _cluster,
    "consul": lambda build: consul.speeds(partial(consul.waypost_server, build.python)),
    "scale": _scale,
    "micro": _micro,
    "tls": _tls,
}


def _peers(name: str) -> dict[str, Speeds]:
    """Run a benchmark against the installed etcd or Consul, if it applies to them."""
    if name == "consul" and consul.PROGRAM:
        return {"Consul": consul.speeds(consul.consul)}
    found: dict[str, Speeds] = {}
    for program in filter(etcd_version, os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")):
        if name == "etcd":
            with etcd(program) as address:
                found |= _puts(program, address, "")
        elif name == "cluster":
            with etcd_cluster(program) as cluster:
                found |= _puts(program, cluster.native(cluster.leader()), "raft: ")
    return found


def _puts(program: str, address: str, prefix: str) -> dict[str, Speeds]:
    by_gateway = posted(address, "/v3/kv/put", put_bodies(), 500, seconds=SECONDS)
    by_grpc: Speeds = {}
    for name, shape in SHAPES.items():
        by_grpc |= _rate_and_p99(prefix + name, *load.puts(address, shape, SECONDS))
    by_grpc |= {name.replace("bulk", *ONE_AT_A_TIME): speed for name, speed in by_grpc.items()}
    side = f"etcd {etcd_version(program).split()[-1]}"
    gateway = _rate_and_p99(f"{prefix}500 x 1", *by_gateway)
    return {f"{side}, gateway": gateway, f"{side}, gRPC": by_grpc}


Pairs = dict[str, dict[str, list[tuple[float, float]]]]
"""The speeds of this build and another side in each round, by measurement and by side."""


def main(names: list[str], commit: str, rounds: int) -> int:
    """Run the comparison and print a table. Return 1 if this build is too slow, else 0."""
    # Debian builds Python with PGO, but its configuration arguments don't show that.
    has_pgo = "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")
    has_pgo |= sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    print(f"Python {sys.version.split()[0]} {'with' if has_pgo else 'without'} PGO")
    pairs: Pairs = {}
    with installed("this build", ROOT) as here, checked_out(commit) as other:
        for number in range(rounds):
            for name in names:
                print(f"Round {number + 1} of {rounds}: {name}", flush=True)
                # Always measure this build in the middle, and swap the other sides every round so
                # that drift cancels out.
                sides = _peers(name) if number % 2 else {commit: MEASURES[name](other)}
                mine = MEASURES[name](here)
                sides |= {commit: MEASURES[name](other)} if number % 2 else _peers(name)
                for side, speeds in sides.items():
                    for what, speed in speeds.items():
                        pairs.setdefault(what, {}).setdefault(side, []).append((mine[what], speed))
    return _show(pairs, commit)


def _show(pairs: Pairs, commit: str) -> int:
    slower = 0
    print(f"\n{'':42}{'this build':>11}{'other':>11}{'':23}{'ratio':>6}   (each round)")
    for what, sides in pairs.items():
        for side, speeds in sides.items():
            ratios = [mine / theirs for mine, theirs in speeds]
            ratio = statistics.median(ratios)
            medians = map(statistics.median, zip(*speeds, strict=True))
            both = "".join(f"{each:11,.0f}" if each > 99 else f"{each:11.3g}" for each in medians)
            is_too_slow = side == commit and ratio < RATIO_MIN
            slower += is_too_slow
            note = f"   below {RATIO_MIN:.2f}" if is_too_slow else ""
            each = "  ".join(f"{ratio:.2f}" for ratio in ratios)
            print(f"{what:42}{both}  {side[:21]:21}{ratio:6.2f}   ({each}){note}")
    return 1 if slower else 0
