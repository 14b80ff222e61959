"""This build beside the one of another commit: the same work on both, in turn.

    python -m benchmarks etcd cluster dns doors scale micro --against COMMIT [--rounds 5]

The other build is checked out into a temporary folder, with an environment of its own.  Each round
measures both, and the median of the rounds' ratios counts, because the machine's speed drifts.  A
ratio is this build's speed over the other's: above 1 is faster.  The load comes from this build's
``waypost bench`` on both sides.
"""

import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks import dns, doors, tls
from benchmarks.clusters import our_cluster
from benchmarks.etcd import register_ten, wrk
from benchmarks.servers import Ours, ours

ROOT = Path(__file__).parents[1]
RATIO_MIN = 0.95
ASKED = {"CPU of a registration, 500 x 1": 1 / 0.9, "waypost resolve from a shell": 1 / 0.8}
ASKED |= {f"CPU of a {verb} by TLS, 8 x 64": 1 / 1.5 for verb in ("write", "resolve")}
"""Ratios that are asked for where it is not ``RATIO_MIN``."""
SECONDS = "4"
Speeds = dict[str, float]
"""By the name of what was measured: how much of it a second."""


class Build(NamedTuple):
    """A checkout, and a Python that has it installed."""

    name: str
    root: Path
    python: str

    def run(self, *arguments: str, **environment: str) -> str:
        """Run a program of this build; its standard output."""
        done = subprocess.run(
            [self.python, *arguments],
            cwd=self.root,
            env={**os.environ, **environment},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{self.name}: {' '.join(arguments)} failed: {done.stderr[-2000:]}")
        return done.stdout


@contextlib.contextmanager
def checked_out(commit: str) -> Iterator[Build]:
    """Install another commit beside this one."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory) / "build"
        git = ["git", "-C", str(ROOT), "worktree"]
        subprocess.run([*git, "add", "--quiet", "--detach", str(root), commit], check=True)
        try:
            print(f"installing {commit} …", flush=True)
            subprocess.run([sys.executable, "-m", "venv", f"{directory}/venv"], check=True)
            python = f"{directory}/venv/bin/python"
            pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            subprocess.run([*pip, "--editable", str(root)], check=True)
            yield Build(commit, root, python)
        finally:
            subprocess.run([*git, "remove", "--force", str(root)], check=True)


def _etcd(build: Build) -> Speeds:
    with ours(python=build.python) as registry:
        before = _processor_s(registry)
        found = registry.bench("write", "--connections", "500", "--window", "1", *_seconds())
        written = found["ops_per_s"] * found["seconds"]
        speeds = {
            "registrations, 500 x 1": found["ops_per_s"],
            "CPU of a registration, 500 x 1": written / (_processor_s(registry) - before),
        }
    with ours(python=build.python) as registry:
        found = registry.bench("write", "--connections", "8", "--window", "512", *_seconds())
        speeds["bulk registrations, 8 x 512"] = found["ops_per_s"]
        found = registry.bench("renew", "--connections", "8", "--window", "64", *_seconds())
        speeds["renewals"] = found["ops_per_s"]
        register_ten(registry.http)
        url = f"http://{registry.http}/api/v1/services/bench-ten"
        speeds["HTTP resolves of 10"], _ = wrk(url, connections=64, seconds=int(SECONDS))
        speeds["waypost resolve from a shell"] = _shell_resolves(build, registry)
    return speeds


def _tls(build: Build) -> Speeds:
    """This build by TLS, with the token of a service and an audit trail; the other one plain."""
    speeds: Speeds = {}
    with ours(python=build.python) as registry:
        for verb in ("write", "resolve"):
            speeds[f"CPU of a {verb}, 8 x 64"] = _per_processor_s(registry, verb)
            speeds[f"CPU of a {verb} by TLS, 8 x 64"] = speeds[f"CPU of a {verb}, 8 x 64"]
    if build.root == ROOT:
        with tls.secret_option() as secret, ours(*secret, *tls.HIGH_LIMITS) as registry:
            line = tls.enforce(registry.native, secret)
            for verb in ("write", "resolve"):
                speeds[f"CPU of a {verb} by TLS, 8 x 64"] = _per_processor_s(registry, verb, line)
    return speeds


def _per_processor_s(registry: Ours, verb: str, line: str = "") -> float:
    before = _processor_s(registry)
    found = registry.bench(verb, "--connections", "8", "--window", "64", *_seconds(), line=line)
    return found["ops_per_s"] * found["seconds"] / (_processor_s(registry) - before)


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
            for name, connections, window in (("500 x 1", "500", "1"), ("8 x 512", "8", "512")):
                how = ("--connections", connections, "--window", window, *_seconds())
                found = cluster.bench([leader], "write", *how)
                speeds[f"{engine}: registrations, {name}"] = found["ops_per_s"]
            register_ten(cluster.http(leader))
            url = f"http://{cluster.http(leader)}/api/v1/services/bench-ten"
            rate, _ = wrk(f"{url}?consistency=linearizable", connections=64, seconds=int(SECONDS))
            speeds[f"{engine}: linearizable resolves"] = rate
    return speeds


def _dns(build: Build) -> Speeds:
    with ours(python=build.python) as server:
        dns.register(server)
        figures = dns.ask(server, f"{dns.NAME} A\n{dns.NAME} SRV\n", SECONDS)
    return {"DNS queries": figures["per second"]}


def _doors(build: Build) -> Speeds:
    with ours(python=build.python) as server:
        doors.register(server.http)
        return {"Consul: health of a service": doors.wrk_rate(f"http://{server.http}{doors.PATH}")}


def _scale(build: Build) -> Speeds:
    told = build.run("-m", "benchmarks.scale", WAYPOST_SCALE="100000", PYTHONPATH=str(build.root))
    found = {
        name: re.search(rf"^  {name} +([\d.]+)", told, re.MULTILINE)
        for name in ("load, durable", "snapshot", "restart", "memory")
    }
    return {f"scale: {name}": 1 / float(each[1]) for name, each in found.items() if each}


def _micro(build: Build) -> Speeds:
    speeds: Speeds = {}
    told = json.loads(build.run("benchmarks/micro_catalog.py", "50000", "--json"))
    speeds |= {
        f"catalog: {name.removesuffix('_ns')}": 1e9 / ns
        for name, ns in told.items()
        if name.endswith("_ns")
    }
    for each in json.loads(build.run("benchmarks/micro_pick.py", "--json"))["figures"]:
        if each["instances"] == 1_000:
            speeds[f"pick: {each['policy']}"] = 1e9 / each["pick_ns"]
    return speeds


MEASURES: dict[str, Callable[[Build], Speeds]] = {
    "etcd": _etcd,
    "cluster": _cluster,
    "dns": _dns,
    "doors": _doors,
    "scale": _scale,
    "micro": _micro,
    "tls": _tls,
}


def main(names: list[str], commit: str, rounds: int) -> int:
    """Compare, print a table, and return 1 if something became slower than ``RATIO_MIN``."""
    here = Build("this build", ROOT, sys.executable)
    pairs: dict[str, list[tuple[float, float]]] = {}
    with checked_out(commit) as other:
        for number in range(rounds):
            for name in names:
                print(f"round {number + 1} of {rounds}: {name}", flush=True)
                order = (here, other) if number % 2 else (other, here)
                found = {build.name: MEASURES[name](build) for build in order}
                for what, speed in found[here.name].items():
                    pairs.setdefault(what, []).append((speed, found[other.name][what]))
    return _show(pairs, commit)


def _show(pairs: dict[str, list[tuple[float, float]]], commit: str) -> int:
    slower = 0
    print(f"\n{'':36}{'this build':>14}{commit[:12]:>14}{'ratio':>8}   (each round)")
    for what, speeds in pairs.items():
        ratios = [mine / theirs for mine, theirs in speeds]
        ratio = statistics.median(ratios)
        mine, theirs = (statistics.median(side) for side in zip(*speeds, strict=True))
        asked = ASKED.get(what, RATIO_MIN)
        slower += ratio < asked
        note = f"   below {asked:.2f}" if ratio < asked else ""
        each = "  ".join(f"{ratio:.2f}" for ratio in ratios)
        print(f"{what:36}{mine:14,.4g}{theirs:14,.4g}{ratio:8.2f}   ({each}){note}")
    return 1 if slower else 0


def _processor_s(registry: Ours) -> float:
    """The processor time that the registry has taken."""
    fields = Path(f"/proc/{registry.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _seconds() -> tuple[str, str]:
    return "--seconds", SECONDS
