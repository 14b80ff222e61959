"""Roll out bad and good versions on three secured nodes, with real providers and consumers.

    python -m tests.system.processes.rollouts ENGINE DIRECTORY

The nodes, the providers and the consumers run on different machines. Each of the three consumers
has its own identity, starts at another node, and retries as usual.
"""

import asyncio
import json
import math
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import httpx
import uvicorn

import waypost
from tests.support.namespaces import GATEWAY
from tests.support.paths import ROOT
from tests.support.processes import Process, Result, run_process
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.system.procedures.guides import GuideMachines

OLD, FAILING, SLOW, GOOD = "2.14", "2.15", "2.16", "2.17"
PORTS = {OLD: 8014, FAILING: 8015, SLOW: 8016, GOOD: 8017}
CALLS_PER_S = 200
ETCD = f"https://{GATEWAY}:2379"
ETCDCTL = f"etcdctl --endpoints {ETCD} --cacert etcd.pem --cert etcd.pem --key etcd.key"


def provide(version: str) -> None:
    """Serve one version. The path /count returns the number of other requests."""
    count = 0

    async def app(scope: Any, _receive: Any, send: Any) -> None:
        nonlocal count
        status = 200
        if scope["path"] != "/count":
            count += 1
            # The latency of the version.
            await asyncio.sleep(random.lognormvariate(0, 0.5) * (0.1 if version == SLOW else 0.02))
            status = 500 if random.random() < (0.2 if version == FAILING else 0.005) else 200
        await send({"type": "http.response.start", "status": status})
        await send({"type": "http.response.body", "body": b"%d" % count})

    port = PORTS[version]
    registered = waypost.asgi.registered(app, "orders", version=version, port=port)
    uvicorn.run(registered, host="0.0.0.0", port=port, lifespan="off", log_level="error")


async def consume() -> None:
    """Make a third of the calls. An overloaded machine lowers the rate."""

    async def call_steadily(phase_s: float) -> None:
        await asyncio.sleep(phase_s)
        while True:
            pause = asyncio.create_task(asyncio.sleep(interval_s))
            await client.get("http://orders/", timeout=None)
            await pause

    tasks = 10
    interval_s = 3 * tasks / CALLS_PER_S
    async with httpx.AsyncClient(transport=waypost.httpx.AsyncTransport()) as client:
        await asyncio.gather(*(call_steadily(interval_s * n / tasks) for n in range(tasks)))


def launch(m: GuideMachines, machine: str, server: str, *arguments: str) -> None:
    """Run this module as a provider or a consumer."""
    m.launch(
        machine, *arguments, command=(sys.executable, "-m", __spec__.name), server=server, cwd=ROOT
    )


def start_etcd(m: GuideMachines) -> list[str]:
    """Start an etcd that requires a client certificate, and return a node's options for it."""
    certify = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=etcd -keyout etcd.key"
    certify += f" -out etcd.pem -addext subjectAltName=IP:{GATEWAY}"
    subprocess.run(certify.split(), check=True, capture_output=True)
    serve = f"etcd --listen-client-urls {ETCD} --advertise-client-urls {ETCD} --client-cert-auth"
    serve += " --cert-file etcd.pem --key-file etcd.key --trusted-ca-file etcd.pem"
    m.enter_context(Process(serve.split(), log=Path("etcd.log")))
    poll_until(lambda: etcdctl("endpoint health").code == 0, "etcd is healthy")
    return f"--etcd {ETCD} --etcd-ca etcd.pem --etcd-cert etcd.pem --etcd-key etcd.key".split()


def etcdctl(arguments: str) -> Result:
    return run_process(f"{ETCDCTL} {arguments}".split(), env={"PATH": os.environ["PATH"]})


class Scenario:
    def __init__(self, m: GuideMachines, engine: str) -> None:
        self.m, self.engine = m, engine
        Path("secret").write_text(m.call("a", "cluster", "secret").out)
        members = ",".join(f"{name}={m.hosts[name]}:8300" for name in "abc")
        log = ["--cluster", members] if engine == "raft" else start_etcd(m)
        if engine == "etcd":
            assert m.call("a", "cluster", "init", *log).code == 0
        for name in "abc":
            m.started_with[name] = ["serve", "--name", name, "--secret-file", "secret", *log]
            m.started_with[name] += ["--host", m.hosts[name]]
            m.started_with[name] += ["--data-dir", name] if engine == "raft" else []
        m.start(*"abc")
        poll_until(lambda: all('"ready"' in m.log(name) for name in "abc"), "all nodes are ready")
        self.operator = self.allow("abc", "pipeline", "--operate", "orders")
        provider = self.allow("abc", "orders")
        for version in PORTS:
            launch(m, "d", provider, version)
        poll_until(
            lambda: m.call("e", "resolve", "orders", server=provider).out.count('"port"') == 4,
            "all versions are registered",
        )
        assert self.waypost("split", "orders", f"{OLD}=100").code == 0
        for name in "abc":
            server = self.allow(name, f"shop-{name}", "--resolve", "orders")
            launch(m, "e", server)
        poll_until(lambda: self.counts()[OLD] > 3 * CALLS_PER_S, "the consumers are calling")

    def allow(self, nodes: str, *arguments: str) -> str:
        """Create an identity, and return a connection string that names only some nodes."""
        line = self.m.call("a", "allow", *arguments, "--secret-file", "secret").out.strip()
        return re.sub("@[^#]*", "@" + ",".join(self.m.hosts[name] for name in nodes), line)

    def waypost(self, *arguments: str) -> Any:
        return self.m.call("e", *arguments, server=self.operator)

    def counts(self) -> dict[str, int]:
        with httpx.Client(trust_env=False, timeout=TIMEOUT_S) as client:
            return {
                version: int(client.get(f"http://{self.m.hosts['d']}:{port}/count").text)
                for version, port in PORTS.items()
            }

    def roll_back(self, version: str, words: str) -> None:
        before, began = self.counts(), time.monotonic()
        plan = "--steps", "1,10,50,100", "--hold", "2m"
        result = self.waypost("rollout", "orders", "--to", version, *plan)
        took_s, after = time.monotonic() - began, self.counts()
        calls = {each: after[each] - before[each] for each in PORTS}
        share = calls[version] / sum(calls.values())
        print(
            f"{version}: {took_s:.0f} s, {share:.1%} of {sum(calls.values())} calls. {result.err}"
        )
        assert (result.code, words in result.err) == (5, True), result
        assert 0 < share <= 0.05

    def complete_despite_leader_loss(self) -> None:
        plan = "--to", GOOD, "--steps", "20,50,100", "--hold", "4s"
        pipeline = self.m.launch("e", "rollout", "orders", *plan, server=self.operator)
        assert pipeline.read_json()["state"] == "running"
        self.m.kill(self.coordinator())
        result = pipeline.wait(math.inf)
        last = json.loads(result.out.splitlines()[-1])
        assert (result.code, last["shares"][GOOD]) == (0, 100), last
        before = self.counts()[GOOD]
        poll_until(
            lambda: self.counts()[GOOD] > before + CALLS_PER_S, "the new version receives calls"
        )
        before = self.counts()
        poll_until(
            lambda: self.counts()[GOOD] > before[GOOD] + CALLS_PER_S,
            "the new version receives more calls",
        )
        assert self.counts()[OLD] == before[OLD]

    def coordinator(self) -> str:
        if self.engine == "raft":
            return str(self.waypost("status").json["leader"])
        keys = etcdctl("get --prefix --keys-only /waypost").out.split()
        (expirer,) = (key for key in keys if key.endswith("/expirer"))
        return etcdctl(f"get --print-value-only {expirer}").out.split()[0]


def main(engine: str, directory: str) -> None:
    # A rollout can wait forever. End before the test's timeout, so that the processes are killed.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(300)
    with GuideMachines(Path(directory)) as m:
        try:
            scenario = Scenario(m, engine)
            scenario.roll_back(FAILING, "fails more often")
            scenario.roll_back(SLOW, "is slower")
            scenario.complete_despite_leader_loss()
        except BaseException:
            print(m.call("c", "rollout", "status", "orders", "--secret-file", "secret"))
            for name in m.started_with:
                print(f"--- {name}", *m.log(name).splitlines()[-15:], sep="\n")
            raise


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            asyncio.run(consume())
        case [version]:
            provide(version)
        case arguments:
            main(*arguments)
