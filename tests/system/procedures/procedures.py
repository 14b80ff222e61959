"""Follow the procedures of the operations guide and the runbook on secured clusters.

    python -m tests.system.procedures.procedures SCENARIO DIRECTORY

The procedures of a scenario share one cluster. Each but the last leaves the members a, b and c
healthy. The other remedies of the runbook are tested in ``tests/system/deploy/failures.py``.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from http.client import HTTPSConnection
from pathlib import Path

from tests.cli.programs import WAYPOST, Terminal
from tests.system.procedures.machines import Machines, commands, until

Procedure = Callable[[Machines], None]
SCENARIOS: dict[str, list[Procedure]] = {"interactive": [], "scripted": [], "alerts": []}
TESTED: set[str] = set()
"""The headings of the sections that have a procedure."""


def procedure(scenario: str, *headings: str) -> Callable[[Procedure], None]:
    TESTED.update(headings)
    return SCENARIOS[scenario].append


def join(m: Machines, name: str, *more: str, through: str = "a") -> None:
    """Start a node with a fresh invite."""
    invite, serve = commands("Replace a failed machine")
    line = m.run(through, invite.removesuffix(" a"), name).out.strip()
    m.serve(name, serve, "--host", m.hosts[name], "--join", line, *more)


def has_learner(m: Machines, name: str) -> bool:
    return (name, "learner") in [(each["name"], each["role"]) for each in m.cluster("a")["members"]]


def give_access(m: Machines) -> None:
    (allow,) = commands("Give services access")
    m.until_healthy()
    m.service = m.run("b", allow).out.strip()
    m.admin = m.call("a", "allow", "ann", "--admin").out.strip()
    m.register("first")


def curl(m: Machines, *arguments: str) -> str:
    token = m.admin.removeprefix("WAYPOST=").partition("@")[0]
    Path("ca.pem").write_text(m.run("a", "waypost ca").out)
    access = ["--noproxy", "*", "--cacert", "ca.pem", "-H", f"Authorization: Bearer {token}"]
    return subprocess.check_output(["curl", *access, *arguments], text=True)


def recover(m: Machines, survivor: str) -> None:
    (command,) = commands("Recover from permanent quorum loss")
    m.kill(survivor)
    preview = [survivor if word == "restored" else word for word in m.arguments(survivor, command)]
    assert m.call(survivor, *preview).code == 5
    assert m.call(survivor, *preview, "--accept-data-loss").json["members"] == [survivor]
    m.start(survivor)
    m.until_healthy(survivor)


# The cluster of the README


@procedure("interactive", "Start a cluster interactively", "Give services access")
def start_interactively(m: Machines) -> None:
    first, other = commands("Start a cluster interactively")
    m.started_with["a"] = m.arguments("a", first)
    terminal = Terminal([*m.network.at("a"), *WAYPOST, *m.started_with["a"]], m.world.env)
    m.callback(terminal.end)
    terminal.wait_for("Press Ctrl-C to stop.")
    printed = re.findall(r"waypost serve .*", terminal.shown)
    for name, line in zip("bc", printed, strict=True):
        m.serve(name, other, "--host", m.hosts[name], "--join", shlex.split(line)[-1])
    give_access(m)
    assert m.world.run("services", server=m.hosts["a"]).code == 4
    terminal.type("\x03")
    assert terminal.finish().code == 0
    m.start("a")
    m.require_intact()


@procedure("interactive", "Add a node", "Switch the engine, transfer leadership or remove a member")
def change_members(m: Machines) -> None:
    serve, status = commands("Add a node")
    switch, transfer, remove = commands("Switch the engine, transfer leadership or remove a member")
    invite = m.run("c", "waypost cluster invite").out.strip()
    m.serve("d", serve, "--host", m.hosts["d"], "--port", "8300", "--join", invite, "--learner")
    until(lambda: has_learner(m, "d"))
    until(lambda: m.run("b", "waypost cluster add d", code=None).code == 0)
    assert re.search('"name":"d"[^}]*"votes":true', m.run("b", status).out)

    assert m.run("c", switch).json["engine"] == "paxos"
    assert m.run("c", transfer).json["leader"] == "b"
    m.run("c", remove)
    # The members may reject the removed node before it has seen the new epoch become operational.
    until(lambda: re.search("safe to stop|Stop this node and erase", m.log("d")) is not None)
    m.lose("d")
    m.require_intact()


@procedure(
    "interactive", "Replace a failed machine", "If you start the replacement without an invite"
)
def replace_machines(m: Machines) -> None:
    m.lose("a")
    for _ in range(2):
        m.start("a")
        code, log = m.failure("a")
        assert (code, "waypost cluster invite a" in log) == (64, True), log
    m.lose("a")
    join(m, "a", through="b")
    m.require_intact()

    m.lose("b")
    m.start("b")
    code, log = m.failure("b")
    assert (code, "already used" in log) == (4, True), log
    m.move("b", "10.77.0.22")
    join(m, "b")
    m.require_intact()


@procedure("interactive", "Change the addresses of members")
def move_all_machines(m: Machines) -> None:
    first, other = commands("Change the addresses of members")
    m.kill(*"abc")
    for number, name in enumerate("abc", 11):
        m.move(name, f"10.77.0.{number}")
        m.serve(name, first if name == "a" else other, "--host", m.hosts[name])
    m.require_intact()
    assert "10.77.0.13:8300" in m.run("a", "waypost cluster invite").out


@procedure("interactive", "Recover from permanent quorum loss")
def recover_from_one_disk(m: Machines) -> None:
    m.lose("a", "b")
    until(lambda: "NoQuorum" in m.problems("c"))
    m.run("c", "waypost snapshot save", "stale.snap", "--stale")
    m.start("a")
    assert m.failure("a")[0] == 64
    m.lose("a")

    recover(m, "c")
    join(m, "a", through="c")
    join(m, "b", through="c")
    m.require_intact()


@procedure("interactive", "Back up", "Restore", "Protect the cluster secret")
def back_up_and_restore(m: Machines) -> None:
    register, save, inspect, download, inspect_download = commands("Back up")
    restore, inspect_restored = commands("Restore")
    m.admin = m.call("a", "allow", "bob", "--admin").out.strip()
    m.run("a", register, server=m.admin)
    m.run("b", save)
    curl(m, *shlex.split(download.replace("$WAYPOST_HTTP", f"https://{m.hosts['c']}:8501"))[1:])
    m.run("a", inspect)
    m.run("a", inspect_download)
    shutil.copy("a/keys/cluster-secret", "saved.secret")

    m.lose("a", "b")  # Node c stays up, and must not disturb the restored registry.
    m.run("a", restore, "--secret-file", "saved.secret")
    m.run("a", inspect_restored)
    m.serve("a", "waypost serve --name a --data-dir restored", "--host", m.hosts["a"])
    m.until_healthy("a")
    join(m, "b")
    m.until_healthy("ab")
    m.lose("c")
    join(m, "c")
    m.require_intact()
    assert m.call("c", "resolve", "db").code == 0


# A cluster that a script has started


@procedure("scripted", "Start a cluster from a script")
def start_from_script(m: Machines) -> None:
    secret, serve = commands("Start a cluster from a script")
    Path("waypost.secret").write_text(m.run("a", secret).out)
    for name in "abc":
        m.serve(name, serve)
    give_access(m)


@procedure("scripted", "Troubleshooting", "Check a machine or a cluster", "Monitor the registry")
def inspect_cluster(m: Machines) -> None:
    (status,) = commands("Troubleshooting")
    (doctor,) = commands("Check a machine or a cluster")
    m.run("a", status)
    m.run("a", "waypost top")
    Path("spare").mkdir()
    for result in (
        m.run("d", doctor, "--cluster", m.admin.removeprefix("WAYPOST="), code=None),
        m.run("a", "waypost doctor", code=None),
        m.call(
            "d", "doctor", "--cluster", f"b={m.hosts['b']}:8300", "--secret-file=waypost.secret"
        ),
    ):
        states = {each["check"]: each["state"] for each in result.json["findings"]}
        assert states["token"] == states["certificate of c"] == "good", result
    assert "waypost_" in curl(m, "-fsS", f"https://{m.hosts['b']}:8501/metrics")
    curl(m, "-fsS", f"http://{m.hosts['b']}:8500/readyz")


@procedure("scripted", "Take an instance out of use", "WaypostServiceDown", "WaypostLeasesExpiring")
def drain_instance(m: Machines) -> None:
    register, drain, undrain, deregister = commands("Take an instance out of use")
    m.run("a", register, server=m.admin)
    m.run("b", drain)
    assert m.call("b", "resolve", "web").code == 2
    assert "w1" in m.run("b", "waypost history NAME", "web").out
    assert "w1" in m.run("b", "waypost history --since 15m").out
    m.run("b", "waypost checks NAME", "web")
    m.run("c", undrain)
    assert m.call("c", "resolve", "web").code == 0
    m.run("a", deregister)
    assert m.call("a", "resolve", "web").code == 1


@procedure("scripted", "Put an instance into maintenance")
def maintain_instance(m: Machines) -> None:
    *_, deregister = commands("Take an instance out of use")
    register, begin, show, end = commands("Put an instance into maintenance")
    m.run("a", register, server=m.admin)
    m.run("b", begin)
    m.run("a", deregister)
    assert "disk-swap" in m.run("b", show).out
    m.run("a", register, server=m.admin)
    assert m.call("a", "resolve", "web").code == 2
    m.run("c", end)
    assert m.call("c", "resolve", "web").code == 0
    m.run("a", deregister)


@procedure("scripted", "Run a program under `waypost register`")
def wrap_program(m: Machines) -> None:
    (command,) = commands("Run a program under `waypost register`")
    arguments = [*m.arguments("d", command)[:-1], sys.executable, "-m", "http.server", "9001"]
    on_d = [*m.network.at("d"), *WAYPOST]
    with m.world.running(*arguments, server=m.service, command=on_d) as wrapper:
        until(lambda: m.hosts["d"] in m.call("a", "resolve", "orders").out)
        assert wrapper.stop().code == 128 + signal.SIGTERM
    until(lambda: m.hosts["d"] not in m.call("a", "resolve", "orders").out)


@procedure("scripted", "Leader failure", "WaypostMemberDown", "WaypostSlowDisk")
def restart_leader_on_another_disk(m: Machines) -> None:
    leader = m.cluster("a")["leader"]
    other = "b" if leader == "a" else "a"
    m.kill(leader)
    m.register("meanwhile", other)
    until(lambda: "MemberDown" in m.problems(other))
    Path(leader).rename("old-disk")
    subprocess.run(["cp", "-a", "old-disk", leader], check=True)
    m.start(leader)
    m.require_intact()


@procedure("scripted", "WaypostNoQuorum")
def repair_network(m: Machines) -> None:
    m.kill("c")
    m.network.unplug("b")
    until(lambda: "NoQuorum" in m.problems("a"))
    assert "NoQuorum" in m.run("a", "waypost top", code=None).out
    findings = m.run("a", "waypost doctor", code=5).json["findings"]
    assert {"member b", "member c"} <= {f["check"] for f in findings if f["state"] == "bad"}
    m.network.plug("b")
    m.start("c")
    m.require_intact()


@procedure("scripted", "Full disks", "WaypostDiskFull")
def free_disk_space(m: Machines) -> None:
    m.kill("c")
    Path("c").rename("large-disk")
    Path("small-disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "none", "small-disk"], check=True)
    subprocess.run(["cp", "-a", "large-disk", "small-disk/c"], check=True)
    Path("c").symlink_to("small-disk/c")
    m.start("c")
    m.until_healthy()
    free = shutil.disk_usage("small-disk").free
    subprocess.run(["fallocate", "-l", str(free), "small-disk/old-backup"], check=True)
    Path("value").write_bytes(os.urandom(400_000))
    put = ("-sS", "-T", "value", *[f"https://{m.hosts['a']}:8501/v1/kv/k"])
    until(lambda: curl(m, *put) and "DiskFull" in m.problems("c"))

    Path("small-disk/old-backup").unlink()
    m.require_intact()


@procedure("scripted", "WaypostCredentialEnding")
def renew_token(m: Machines) -> None:
    m.call("a", "allow", "ci", "--expires", "1h")
    until(lambda: "CredentialEnding" in m.problems("a"))
    renewed = m.run("a", "waypost rotate NAME", "ci").out.strip()
    assert m.world.run("resolve", "orders", server=renewed).code == 0


@procedure("scripted")
def replace_with_same_command_at_new_addresses(m: Machines) -> None:
    m.kill(*"abc")
    m.lose("a")
    for name, number in zip("abc", (2, 3, 1), strict=True):
        m.move(name, f"10.77.0.{number}")
    members = ",".join(f"{name}={m.hosts[name]}:8300" for name in "abc")
    for name in "abc":
        m.started_with[name] += ["--cluster", members]
        subprocess.run([*m.network.at(name), "ip", "neigh", "flush", "all"], check=True)
    subprocess.run(["ip", "neigh", "flush", "all"], check=True)
    m.start(*"abc")
    m.require_intact()


@procedure("scripted")
def recover_after_two_replacements_found_no_quorum(m: Machines) -> None:
    m.lose("a", "b")
    m.start("a", "b")
    until(lambda: all("Following it as a learner" in m.log(name) for name in "ab"))
    until(lambda: "NoQuorum" in m.problems("c"))
    m.lose("a", "b")
    recover(m, "c")
    m.start("a", "b")
    m.require_intact()


@procedure("scripted", "WaypostInsecureAccess")
def rotate_secret_and_replace_under_another_name(m: Machines) -> None:
    start, finish = commands("Rotate the cluster secret")
    m.run("a", start)
    m.register("during-rotation")
    m.lose("c")
    join(m, "e", "--learner")
    until(lambda: has_learner(m, "e"))
    until(lambda: m.run("b", "waypost cluster replace c e", code=None).code == 0)
    m.run("a", finish)
    m.service = m.call("a", "rotate", "orders").out.strip()
    m.kill("b")
    m.started_with["b"] += ["--engine", "paxos"]
    m.start("b")  # Its --secret-file and --cluster are now outdated.
    m.require_intact("abe")
    assert "--cluster lists a, b, c" in m.log("b")
    until(lambda: "Ignoring --engine" in m.log("b"))


# Remedies of the runbook that need a cluster of their own, because they take long


SCENARIOS["alerts"].append(SCENARIOS["scripted"][0])


@procedure("alerts", "WaypostEvictionPaused")
def restore_route_of_providers(m: Machines) -> None:
    def suspects() -> dict[str, bool]:
        instances = m.call("a", "resolve", "orders", "--health", "any").json["instances"]
        return {each["id"]: each["suspect"] for each in instances if each["id"] in providers}

    def history() -> str:
        return m.run("c", "waypost history --since 5m").out

    def is_paused() -> list[bool]:
        return ["EvictionPaused" in m.problems(name) for name in "abc"]

    on_d, providers = [*m.network.at("d"), *WAYPOST], ("p1", "p2", "p3")
    with contextlib.ExitStack() as stack:
        for name in providers:
            options = ("--id", name, "--host", m.hosts["d"], "--port", "80", "--ttl", "3")
            stack.enter_context(
                m.world.running("register", "orders", *options, server=m.service, command=on_d)
            )
        until(lambda: len(suspects()) == len(providers))
        m.network.unplug("d")
        until(lambda: all(is_paused()))
        assert re.search(r"at most \d+ more seconds", m.run("b", "waypost status", code=5).out)
        until(lambda: history().count("eviction is paused") >= len(providers))
        until(lambda: suspects() == dict.fromkeys(providers, True))

        m.network.plug("d")
        until(lambda: not any(is_paused()))
        until(lambda: suspects() == dict.fromkeys(providers, False))
        assert '"down"' not in history()

        m.network.unplug("d")  # This time, the machine is gone for good.
        until(lambda: all(is_paused()) and suspects() == dict.fromkeys(providers, True))
    for name in providers:
        assert m.call("b", "deregister", "orders", name).code == 0
    until(lambda: not any(is_paused()))
    assert not suspects()
    m.network.plug("d")


@procedure("alerts", "WaypostCredentialEnding")
def replace_certificate(m: Machines) -> None:
    def issue(name: str, days: int) -> None:
        command = (
            f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days {days} "
            f"-keyout {name}.key -out {name}.crt -subj /CN={name} "
            f"-addext subjectAltName=IP:{m.hosts['c']}"
        )
        subprocess.run(command.split(), check=True, capture_output=True)

    def presents(name: str) -> bool:
        url = f"https://{m.hosts['c']}:8501/readyz"
        command = ["curl", "-so", os.devnull, "--noproxy", "*", "--cacert", f"{name}.crt", url]
        return subprocess.run(command, check=False).returncode == 0

    issue("old", 2)
    issue("new", 90)
    for suffix in ("crt", "key"):
        shutil.copy(f"old.{suffix}", f"tls.{suffix}")
    m.kill("c")
    m.started_with["c"] += ["--tls-cert", "tls.crt", "--tls-key", "tls.key"]
    m.start("c")
    m.until_healthy()
    until(lambda: "--tls-cert" in m.run("c", "waypost status", code=None).out)

    shutil.copy("new.crt", "tls.crt")
    until(lambda: "does not match" in m.run("c", "waypost status", code=None).out)
    assert presents("old")
    shutil.copy("new.key", "tls.key")
    until(lambda: "CredentialEnding" not in m.problems("c"))
    assert presents("new")
    m.require_intact()


@procedure("alerts", "WaypostFewFilesLeft")
def raise_file_limit(m: Machines) -> None:
    def restart_with(limit: int) -> None:
        m.kill("b")
        m.start("b", wrapper=("prlimit", f"--nofile={limit}"))
        m.until_healthy()

    def connect_clients(stack: contextlib.ExitStack) -> None:
        """Open connections with a token, because a node keeps only a few anonymous ones."""
        token, host = m.admin.removeprefix("WAYPOST=").partition("@")[0], m.hosts["b"]
        tls = ssl.create_default_context(cadata=m.run("a", "waypost ca").out)
        for _ in range(300):
            client = HTTPSConnection(host, 8501, context=tls)
            stack.callback(client.close)
            client.request("GET", "/v1/status/leader", headers={"X-Consul-Token": token})
            assert client.getresponse().status == 200

    restart_with(400)
    with contextlib.ExitStack() as clients:
        connect_clients(clients)
        assert "FewFilesLeft" in m.problems("b")
        assert "waypost_connections " in curl(m, "-fsS", f"https://{m.hosts['b']}:8501/metrics")

    restart_with(4_000)
    with contextlib.ExitStack() as clients:
        connect_clients(clients)
        assert "FewFilesLeft" not in m.problems("b")
        m.require_intact()


def main(scenario: str, directory: str) -> None:
    with Machines(Path(directory)) as m:
        for step in SCENARIOS[scenario]:
            began = time.monotonic()
            try:
                step(m)
            except BaseException:
                for log in sorted(Path().glob("*.log")):
                    print(f"--- {log}", *log.read_text().splitlines()[-15:], sep="\n")
                raise
            print(f"{step.__name__}: {time.monotonic() - began:.1f} s", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
