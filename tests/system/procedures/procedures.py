"""Follow the procedures of the operators' guides and the runbook on secured clusters.

    python -m tests.system.procedures.procedures SCENARIO DIRECTORY

The procedures of a scenario share one cluster. Each but the last leaves the members a, b and c
healthy. The other remedies of the runbook are tested in ``tests/system/operations/failures.py``.
"""

import contextlib
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from http.client import HTTPSConnection
from pathlib import Path

from tests.support.pages import Page
from tests.support.paths import ROOT
from tests.support.waiting import poll_until
from tests.system.procedures.guides import GuideMachines, commands

Procedure = Callable[[GuideMachines], None]
SCENARIOS: dict[str, list[Procedure]] = {
    "interactive": [],
    "scripted": [],
    "alerts": [],
    "upkeep": [],
}
TESTED: set[str] = set()
"""The headings of the sections that have a procedure."""
FAILED = "Failed in "
"""The start of the line with the failed step and its error."""


def procedure(scenario: str, *headings: str) -> Callable[[Procedure], None]:
    TESTED.update(headings)
    return SCENARIOS[scenario].append


def join(m: GuideMachines, name: str, *more: str, through: str = "a") -> None:
    """Start a node with a fresh invite."""
    invite, serve = commands("Replace a failed machine")
    line = m.run(through, invite.removesuffix(" a"), name).out.strip()
    m.serve(name, serve, "--host", m.hosts[name], "--join", line, *more)


def has_learner(m: GuideMachines, name: str) -> bool:
    return (name, "learner") in [(each["name"], each["role"]) for each in m.cluster("a")["members"]]


def give_access(m: GuideMachines) -> None:
    m.wait_for_health()
    m.run("b", "waypost allow orders --calls prices --output orders.token")
    m.service = Path("orders.token").read_text().strip()
    m.admin = m.call("a", "allow", "ann", "--admin").out.strip()
    m.register("first")


def curl(m: GuideMachines, *arguments: str) -> str:
    token = m.admin.removeprefix("WAYPOST=").partition("@")[0]
    Path("ca.pem").write_text(m.run("a", "waypost ca").out)
    access = ["--noproxy", "*", "--cacert", "ca.pem", "-H", f"Authorization: Bearer {token}"]
    return subprocess.check_output(["curl", *access, *arguments], text=True)


def run_curl(m: GuideMachines, command: str) -> str:
    """Run a documented curl command against the machine a."""
    script = command.replace("https://10.0.0.1", f"https://{m.hosts['a']}")
    environment = os.environ | {"no_proxy": "*"}
    return subprocess.check_output(["sh", "-c", script], env=environment, text=True)


def restore_first_node(m: GuideMachines) -> None:
    """Restore backup.snap on the machine a, whose node is stopped, and start the node."""
    restore, *_ = commands("Restore")
    m.run("a", restore)
    m.start("a")
    m.wait_for_health("a")


def recover(m: GuideMachines, survivor: str) -> None:
    (command,) = commands("Recover from permanent quorum loss")
    m.kill(survivor)
    preview = m.arguments(survivor, command)
    assert m.call(survivor, *preview).code == 5
    assert m.call(survivor, *preview, "--accept-data-loss").json["members"] == [survivor]
    m.start(survivor)
    m.wait_for_health(survivor)


# A cluster that was started with invites


@procedure("interactive", "Start a cluster")
def start_interactively(m: GuideMachines) -> None:
    first, other, *_ = commands("Start a cluster")
    m.started_with["a"] = m.arguments("a", first, "--name", "a")
    terminal = m.terminal("a", *m.started_with["a"])
    terminal.wait_for_stdout("Press Ctrl-C to stop.")
    printed = re.findall(r"waypost serve .*", terminal.out)
    for name, line in zip("bc", printed, strict=True):
        m.serve(name, other, "--host", m.hosts[name], "--join", shlex.split(line)[-1])
    give_access(m)
    assert m.cli.run("list", "services", server=m.hosts["a"]).code == 4
    terminal.type("\x03")
    assert terminal.wait().code == 0
    m.start("a")
    m.require_intact()


@procedure("interactive", "Add or remove a node")
def change_members(m: GuideMachines) -> None:
    invite, serve, remove, transfer, switch = commands("Add or remove a node")
    m.serve("d", serve, "--join", m.run("c", invite).out.strip(), "--learner")
    poll_until(lambda: has_learner(m, "d"), "d is a learner")
    poll_until(
        lambda: m.run("b", "waypost cluster promote d", code=None).code == 0, "d is promoted"
    )
    assert re.search('"name":"d"[^}]*"votes":true', m.run("b", "waypost cluster status").out)

    assert m.run("c", transfer).json["leader"] == "b"
    m.run("c", remove)
    # The members may reject the removed node before it has seen the new epoch become operational.
    poll_until(
        lambda: re.search("safe to stop|Stop this node and erase", m.log("d")) is not None,
        "d reports its removal",
    )
    m.lose("d")
    assert m.run("c", switch).json["engine"] == "paxos"
    m.require_intact()


@procedure("interactive", "Replace a failed machine")
def replace_machines(m: GuideMachines) -> None:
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
def move_all_machines(m: GuideMachines) -> None:
    first, other = commands("Change the addresses of members")
    m.kill(*"abc")
    for number, name in enumerate("abc", 11):
        m.move(name, f"10.77.0.{number}")
        m.serve(name, first if name == "a" else other, "--host", m.hosts[name])
    m.require_intact()
    assert "10.77.0.13:8300" in m.run("a", "waypost cluster invite").out


@procedure("interactive", "Recover from permanent quorum loss")
def recover_from_one_disk(m: GuideMachines) -> None:
    m.lose("a", "b")
    poll_until(lambda: "NoQuorum" in m.problems("c"), "c reports NoQuorum")
    m.run("c", "waypost snapshot save", "stale.snap", "--stale")
    m.start("a")
    assert m.failure("a")[0] == 64
    m.lose("a")

    recover(m, "c")
    join(m, "a", through="c")
    join(m, "b", through="c")
    m.require_intact()


@procedure("interactive", "Back up", "Restore")
def back_up_and_restore(m: GuideMachines) -> None:
    save, inspect = commands("Back up")
    first, *_ = commands("Start a cluster")
    m.run("b", save)
    m.run("a", inspect)
    shutil.copy("a/keys/cluster-secret", "waypost.secret")

    m.lose("a", "b")  # Node c stays up, and must not disturb the restored registry.
    m.started_with["a"] = m.arguments("a", first, "--name", "a", "--host", m.hosts["a"])
    restore_first_node(m)
    join(m, "b")
    m.wait_for_health("ab")
    m.lose("c")
    join(m, "c")
    m.require_intact()


# A cluster that was started with --cluster


@procedure("scripted", "Start nodes from a script")
def start_from_script(m: GuideMachines) -> None:
    secret, serve = commands("Start nodes from a script")
    *_, members, status = commands("Start a cluster")
    m.run("a", secret)
    for name in "abc":
        m.serve(name, serve)
    give_access(m)
    roles = sorted(each["role"] for each in m.run("b", members).json["members"])
    assert roles == ["follower", "follower", "leader"]
    assert m.run("c", status).json["mode"] == "enforced"


@procedure("scripted", "Problems of the registry")
def inspect_cluster(m: GuideMachines) -> None:
    status, members, doctor = commands("Problems of the registry")
    m.run("a", status)
    m.run("a", members)
    for result in (
        m.run("d", doctor, "--cluster", m.admin.removeprefix("WAYPOST="), code=None),
        m.run("a", doctor, code=None),
        m.call(
            "d", "doctor", "--cluster", f"b={m.hosts['b']}:8300", "--secret-file=waypost.secret"
        ),
    ):
        states = {each["check"]: each["state"] for each in result.json["findings"]}
        assert states["token"] == states["certificate of c"] == "good", result


@procedure("scripted", "Get alerts from Prometheus")
def scrape_metrics(m: GuideMachines) -> None:
    allow, ca = commands("Get alerts from Prometheus")
    deployed = (ROOT / "deploy/prometheus.yml").read_text()
    documented = Page("monitor.md").files["prometheus.yml"]
    assert re.sub(r"(?m)^ *#.*\n", "", deployed).startswith(documented)
    m.run("a", allow)
    token = Path("waypost.token").read_text().strip()
    Path("waypost-ca.pem").write_text(m.run("a", ca).out)
    scrape = ["curl", "-fsS", "--noproxy", "*", "--cacert", "waypost-ca.pem"]
    access = ["-H", f"Authorization: Bearer {token}", f"https://{m.hosts['b']}:8501/metrics"]
    assert b"waypost_is_leader" in subprocess.check_output([*scrape, *access])
    subprocess.check_output([*scrape, f"http://{m.hosts['b']}:8500/readyz"])


@procedure("scripted", "Give services access", "Clients without a token", "HTTPS", "Audit log")
def control_access(m: GuideMachines) -> None:
    _, *by_admin = commands("Give services access")
    for command in by_admin:
        if "orders" not in command:  # The other procedures need the service's original token.
            m.run("d", command, server=m.admin)
    (allow_anyone,) = commands("Clients without a token")
    without_token = m.run("a", allow_anyone).json["registry"]
    assert m.cli.run("resolve", "web", server=without_token).code == 1
    assert m.cli.run("resolve", "orders", server=without_token).code == 4
    allow_script, ca, list_services = commands("HTTPS")
    m.run("a", allow_script)
    Path("ca.pem").write_text(m.run("a", ca).out)
    assert "orders" in run_curl(m, list_services)
    writes, access_log, compare = commands("Audit log")
    assert "ci" in m.run("a", writes).out
    m.run("a", access_log)
    m.run("a", compare)


REGISTER_WEB = "waypost register web --host 127.1.0.6 --port 80 --id w1 --ttl 0"
DEREGISTER_WEB = "waypost deregister web w1"


@procedure("scripted", "WaypostServiceDown", "WaypostServiceDegraded", "WaypostLeasesExpiring")
def drain_instance(m: GuideMachines) -> None:
    m.run("a", REGISTER_WEB, server=m.admin)
    m.run("b", "waypost drain web w1")
    assert m.call("b", "resolve", "web").code == 2
    assert "w1" in m.run("b", "waypost history NAME", "web").out
    assert "w1" in m.run("b", "waypost history --since 15m").out
    m.run("b", "waypost list checks NAME", "web")
    assert "draining" in m.run("b", "waypost describe NAME", "web").out
    m.run("c", "waypost drain --undo web w1")
    assert m.call("c", "resolve", "web").code == 0
    m.run("a", DEREGISTER_WEB)
    assert m.call("a", "resolve", "web").code == 1
    m.run("a", "waypost deregister NAME", "web")


@procedure("scripted")
def drain_machine(m: GuideMachines) -> None:
    m.run("a", REGISTER_WEB, server=m.admin)
    m.run("b", "waypost drain --host", "127.1.0.6")
    m.run("a", DEREGISTER_WEB)
    m.run("a", REGISTER_WEB, server=m.admin)
    assert m.call("a", "resolve", "web").code == 2
    m.run("c", "waypost drain --undo --host", "127.1.0.6")
    assert m.call("c", "resolve", "web").code == 0
    m.run("a", DEREGISTER_WEB)


@procedure("scripted")
def retire_service(m: GuideMachines) -> None:
    permanent = ("--host", "127.1.0.6", "--port", "80", "--id", "l1", "--ttl", "0")
    assert m.call("a", "allow", "legacy").code == 0
    assert m.call("a", "register", "legacy", *permanent, server=m.admin).code == 0
    assert not m.call("a", "describe", "legacy").json["callers"]
    assert m.call("a", "deregister", "legacy", "l1").code == 0
    assert m.call("a", "revoke", "legacy").code == 0
    for kind in "services", "identities":
        assert "legacy" not in str(m.call("a", "list", kind).json)


@procedure("scripted", "Give teammates access")
def admit_and_revoke_teammate(m: GuideMachines) -> None:
    allow, revoke = commands("Give teammates access")
    m.run("a", allow)
    bob = re.sub(r"@[^#]*", f"@{m.hosts['a']}", Path("bob.token").read_text().strip())
    m.run("d", "waypost list services", server=bob)
    m.run("a", revoke)
    m.run("d", "waypost list services", server=bob, code=4)


@procedure("scripted", "WaypostMemberDown", "WaypostSlowDisk")
def restart_leader_on_another_disk(m: GuideMachines) -> None:
    leader = m.cluster("a")["leader"]
    other = "b" if leader == "a" else "a"
    m.kill(leader)
    m.register("meanwhile", other)
    poll_until(lambda: "MemberDown" in m.problems(other), f"{other} reports MemberDown")
    Path(leader).rename("old-disk")
    subprocess.run(["cp", "-a", "old-disk", leader], check=True)
    m.start(leader)
    m.require_intact()


@procedure("scripted", "WaypostNoQuorum")
def repair_network(m: GuideMachines) -> None:
    m.kill("c")
    m.network.unplug("b")
    poll_until(lambda: "NoQuorum" in m.problems("a"), "a reports NoQuorum")
    assert "NoQuorum" in m.run("a", "waypost status", code=None).out
    findings = m.run("a", "waypost doctor", code=5).json["findings"]
    assert {"member b", "member c"} <= {f["check"] for f in findings if f["state"] == "bad"}
    m.network.plug("b")
    m.start("c")
    m.require_intact()


@procedure("scripted", "Full disks", "WaypostDiskLow", "WaypostDiskFull")
def free_disk_space(m: GuideMachines) -> None:
    m.kill("c")
    Path("c").rename("large-disk")
    Path("small-disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "none", "small-disk"], check=True)
    subprocess.run(["cp", "-a", "large-disk", "small-disk/c"], check=True)
    Path("c").symlink_to("small-disk/c")
    m.start("c")
    m.wait_for_health()
    # The node is writing too, so the free space is not known in advance.
    subprocess.run(["dd", "if=/dev/zero", "of=small-disk/old-backup", "bs=1M"], check=False)
    poll_until(lambda: "DiskLow" in m.problems("c"), "c reports DiskLow")
    Path("value").write_bytes(os.urandom(400_000))
    put = ("-sS", "-T", "value", *[f"https://{m.hosts['a']}:8501/v1/kv/k"])
    poll_until(lambda: curl(m, *put) and "DiskFull" in m.problems("c"), "c reports DiskFull")

    Path("small-disk/old-backup").unlink()
    m.require_intact()


@procedure("scripted", "WaypostCredentialEnding")
def renew_token(m: GuideMachines) -> None:
    m.call("a", "allow", "ci", "--expires", "1h")
    poll_until(lambda: "CredentialEnding" in m.problems("a"), "a reports CredentialEnding")
    renewed = m.run("a", "waypost rotate NAME", "ci").out.strip()
    assert m.cli.run("resolve", "orders", server=renewed).code == 0


@procedure("scripted")
def replace_with_same_command_at_new_addresses(m: GuideMachines) -> None:
    m.kill(*"abc")
    m.lose("a")
    for name, number in zip("abc", (2, 3, 1), strict=True):
        m.move(name, f"10.77.0.{number}")
    members = ",".join(f"{name}={m.hosts[name]}:8300" for name in "abc")
    for name in "abc":
        m.started_with[name] += ["--cluster", members]
        m.network.ip(name, "neigh flush all")
    m.network.ip(None, "neigh flush all")
    m.start(*"abc")
    m.require_intact()


@procedure("scripted")
def recover_after_two_replacements_found_no_quorum(m: GuideMachines) -> None:
    m.lose("a", "b")
    m.start("a", "b")
    poll_until(
        lambda: all("Following it as a learner" in m.log(name) for name in "ab"),
        "a and b are learners",
    )
    poll_until(lambda: "NoQuorum" in m.problems("c"), "c reports NoQuorum")
    m.lose("a", "b")
    recover(m, "c")
    m.start("a", "b")
    m.require_intact()


@procedure("scripted", "Rotate the cluster secret", "WaypostInsecureAccess")
def rotate_secret_and_replace_under_another_name(m: GuideMachines) -> None:
    start, finish = commands("Rotate the cluster secret")
    m.run("a", start)
    m.register("during-rotation")
    m.lose("c")
    join(m, "e", "--learner")
    poll_until(lambda: has_learner(m, "e"), "e is a learner")
    poll_until(
        lambda: m.run("b", "waypost cluster replace c e", code=None).code == 0, "e replaces c"
    )
    m.run("a", finish)
    m.service = m.call("a", "rotate", "orders").out.strip()
    m.kill("b")
    m.started_with["b"] += ["--engine", "paxos"]
    m.start("b")  # Its --secret-file and --cluster are now outdated.
    m.require_intact("abe")
    assert "--cluster lists a, b, c" in m.log("b")
    poll_until(lambda: "Ignoring --engine" in m.log("b"), "b warns about --engine")


# Procedures that restart every node


@procedure("upkeep", "Secure a running registry")
def secure_open_cluster(m: GuideMachines) -> None:
    _, serve = commands("Start nodes from a script")
    secure, allow, enforce = commands("Secure a running registry")
    for name in "abc":
        arguments = m.arguments(name, serve, "--name", name, "--insecure")
        m.started_with[name] = [
            w for w in arguments if w not in ("--secured", "--secret-file", "waypost.secret")
        ]
        m.start(name)
    m.wait_for_health()
    m.run("a", secure)
    m.service = m.run("a", allow).out.strip()
    m.run("a", enforce)
    m.register("first")
    assert m.cli.run("list", "services", server=m.hosts["a"]).code == 4
    shutil.copy("a/keys/cluster-secret", "waypost.secret")
    for name in "abc":
        m.started_with[name] = m.arguments(name, serve, "--name", name)


@procedure("upkeep", "Upgrade a cluster")
def restart_nodes_in_turn(m: GuideMachines) -> None:
    # Without systemd, the earlier command line stands in for the options that --install has saved.
    members, save, _, members_again, status, upgrade = commands("Upgrade a cluster")
    m.run("a", members)
    m.run("a", save)
    for name, other in zip("abc", "bca", strict=True):
        assert m.processes[name].stop().code == 0
        m.register(f"without-{name}", other)
        m.start(name)
        m.wait_for_health()
        m.run(name, members_again)
    assert len(m.run("a", status).json["builds"]) == 3
    m.run("a", upgrade)


@procedure("upkeep", "Restore")
def restore_with_the_usual_commands(m: GuideMachines) -> None:
    save, *_ = commands("Back up")
    _, members, services, splits = commands("Restore")
    m.run("b", save)
    m.lose(*"abc")
    restore_first_node(m)
    assert "MemberDown" in m.problems("a")
    m.start("b", "c")
    m.require_intact()
    m.run("b", members)
    assert "orders" in m.run("c", services).out
    m.run("a", splits)
    assert "The other nodes join" in m.log("a")
    assert "--cluster lists" not in m.log("b") + m.log("c")


# Remedies of the runbook that need a cluster of their own, because they take long

SCENARIOS["alerts"].append(SCENARIOS["scripted"][0])


@procedure("alerts", "Suspect instances")
def restore_route_of_providers(m: GuideMachines) -> None:
    def suspects() -> dict[str, bool]:
        instances = m.call("a", "resolve", "orders", "--health", "any").json["instances"]
        return {each["id"]: each["suspect"] for each in instances if each["id"] in providers}

    def history() -> str:
        return m.run("c", "waypost history --since 5m").out

    def is_reported() -> list[bool]:
        return ["suspect" in m.call(name, "status").out for name in "abc"]

    providers = "p1", "p2", "p3"
    with contextlib.ExitStack() as stack:
        for port, name in enumerate(providers, 80):
            options = ("--id", name, "--host", m.hosts["d"], "--port", str(port), "--ttl", "3")
            # A silent instance whose port refuses connections would be evicted as dead.
            program = ("--", sys.executable, "-m", "http.server", str(port))
            command = ("run", "orders", *options, *program)
            stack.enter_context(m.launch("d", *command, server=m.service))
        poll_until(lambda: len(suspects()) == len(providers), "the providers are registered")
        m.network.unplug("d")
        poll_until(lambda: all(is_reported()), "all nodes report the silence")
        poll_until(
            lambda: history().count('"heard_ms"') >= len(providers),
            "the history records the silence",
        )
        poll_until(
            lambda: suspects() == dict.fromkeys(providers, True), "all providers are suspects"
        )
        # Once some providers are heard again, the registry may evict those that reconnect later.
        assert '"down"' not in (changes := history()), changes

        m.network.plug("d")
        poll_until(lambda: not any(is_reported()), "no node reports a silence")
        poll_until(
            lambda: suspects() == dict.fromkeys(providers, False), "no provider is a suspect"
        )

        m.network.unplug("d")  # This time, the machine is gone for good.
        poll_until(
            lambda: all(is_reported()) and suspects() == dict.fromkeys(providers, True),
            "all providers are silent",
        )
    for name in providers:
        assert m.call("b", "deregister", "orders", name).code == 0
    poll_until(lambda: not any(is_reported()), "no node reports a silence")
    assert not suspects()
    m.network.plug("d")


@procedure("alerts", "WaypostCredentialEnding")
def replace_certificate(m: GuideMachines) -> None:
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
    m.wait_for_health()
    poll_until(
        lambda: "--tls-cert" in m.run("c", "waypost status", code=None).out,
        "c warns about the certificate",
    )

    shutil.copy("new.crt", "tls.crt")
    poll_until(
        lambda: "does not match" in m.run("c", "waypost status", code=None).out,
        "c reports the mismatched key",
    )
    assert presents("old")
    shutil.copy("new.key", "tls.key")
    poll_until(
        lambda: "CredentialEnding" not in m.problems("c"), "c has loaded the new certificate"
    )
    assert presents("new")
    m.require_intact()


@procedure("alerts", "WaypostFewFilesLeft")
def raise_file_limit(m: GuideMachines) -> None:
    def restart_with(limit: int) -> None:
        m.kill("b")
        m.start("b", wrapper=("prlimit", f"--nofile={limit}"))
        m.wait_for_health()

    def connect_clients(stack: contextlib.ExitStack) -> None:
        """Open an admin's event streams, because a node limits the idle connections of a client."""
        token, host = m.admin.removeprefix("WAYPOST=").partition("@")[0], m.hosts["b"]
        tls = ssl.create_default_context(cadata=m.run("a", "waypost ca").out)
        # With the 50 files of an idle node, this is above the warning and below the reserve.
        for _ in range(265):
            client = HTTPSConnection(host, 8501, context=tls)
            stack.callback(client.close)
            client.request("GET", "/api/v1/watch", headers={"Authorization": f"Bearer {token}"})
            assert stack.enter_context(client.getresponse()).status == 200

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
    with GuideMachines(Path(directory)) as m:
        for step in SCENARIOS[scenario]:
            began = time.monotonic()
            try:
                step(m)
            except BaseException as error:
                print(f"{FAILED}{step.__name__}: {error!r}")
                for log in sorted(Path().glob("*.log")):
                    print(f"--- {log}", *log.read_text().splitlines()[-15:], sep="\n")
                raise
            print(f"{step.__name__}: {time.monotonic() - began:.1f} s", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
