"""The singletons of the guide, Celery beat and a job, pass through faults and releases.

Each process of theirs logs the time while it lives. The machines share the host's clock, so the
logs show any overlap. The broker is on the laptop, which a partitioned machine still reaches.
"""

import contextlib
import itertools
import json
import re
import shutil
import time
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.support.pages import Page
from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.operate_guide import block
from tests.system.deployment.systemd.shop import DEPLOY_S, Shop

pytestmark = [
    pytest.mark.outside_gate("It follows a job that runs every minute for about eight minutes."),
    pytest.mark.timeout(900),
]

PROJECT: Final = "/srv/project"
TAKEOVER_S: Final = 20
"""The time within which the guide promises a successor."""
NEXT_RUN_S: Final = 120
"""Only a job that has missed a minute takes this long to start."""
FILES: Final = {
    "services.toml": block(Page("deploy.md"), "Run a program on at most one machine", "toml"),
    "production.env": "BROKER_URL=redis://laptop\n",
    "life.py": """
import os, threading, time
from release import NAME

def log_life():
    log = open(f"{os.environ['CACHE_DIRECTORY']}/{NAME}-{time.time_ns()}.life", "w")
    print(time.time(), file=log, flush=True)

    def keep_logging():
        while True:
            time.sleep(0.1)
            print(time.time(), file=log, flush=True)

    threading.Thread(target=keep_logging, daemon=True).start()
""",
    "shop.py": """
import os, sys, time
import celery, celery.beat, celery.schedules
from life import log_life
from release import NAME

if "beat" in sys.argv:
    log_life()
    assert NAME != "broken", "This beat is broken."

app = celery.Celery()
minute = celery.beat.BeatLazyFunc(lambda: int(time.time() // 60))
app.conf.beat_schedule = {
    "tick": {"task": "shop.tick", "schedule": celery.schedules.crontab(), "args": [minute]}
}

@app.task
def tick(minute):
    with open(f"{os.environ['CACHE_DIRECTORY']}/ticks", "a") as log:
        print(minute, file=log)
""",
    "expire_carts.py": """
import os, time
from life import log_life

log_life()
time.sleep(2)
while os.path.exists("/srv/hold"):
    time.sleep(0.1)
""",
}


class Life(NamedTuple):
    """One process of a program, by its own log. The times are Unix times."""

    start_s: float
    end_s: float
    machine: Machine
    release: str

    @property
    def minute(self) -> int:
        return int(self.start_s // 60)

    def __repr__(self) -> str:
        return f"{self.release} on {self.machine.name}: {self.start_s:.1f} to {self.end_s:.1f}"


class Site:
    """Three machines with a node each, and the laptop that has the project."""

    def __init__(self, laptop: Machine, machines: Sequence[Machine]) -> None:
        self.laptop = laptop
        self.machines = machines

        Shop(laptop, machines, {}).install_three_nodes()
        for machine in machines:
            machine.write("/usr/local/bin/python", f'#!/bin/sh\nexec {PYTHON} "$@"\n', 0o755)
            machine.write("/usr/local/bin/celery", '#!/bin/sh\nexec python -m celery "$@"\n', 0o755)

        laptop.run("systemd-run redis-server --protected-mode no --save ''")
        laptop.run(f"git init -q {PROJECT}")
        for name, text in FILES.items():
            laptop.write(f"{PROJECT}/{name}", text)

    def edit(self, release: str) -> None:
        self.laptop.write(f"{PROJECT}/release.py", f"NAME = {release!r}\n")

    def deploy(self, options: str = "", code: int = 0) -> str:
        """Run a deploy that must exit with a code, and return its output."""
        command = f"cd {PROJECT}; waypost deploy --ssh m1,m2,m3 --from . {options} 2>&1"
        with self.laptop.start(command) as process:
            result = process.wait(DEPLOY_S)
        print(result.out)
        assert result.code == code, result.out
        return result.out

    def others(self, machine: Machine) -> list[Machine]:
        return [other for other in self.machines if other is not machine]

    @contextlib.contextmanager
    def partitioned(self, machine: Machine) -> Generator[None]:
        """Drop the packets between a machine and the other two during a block."""
        peers = ", ".join(other.address for other in self.others(machine))
        rules = f"""
            table ip partition {{
                chain got {{ type filter hook input priority 0; ip saddr {{ {peers} }} drop; }}
                chain sent {{ type filter hook output priority 0; ip daddr {{ {peers} }} drop; }}
            }}
        """
        machine.run(f"echo '{rules}' | nft --file -")
        yield
        machine.run("nft delete table ip partition")

    def lives(self, program: str) -> list[Life]:
        """Return all processes that a program has had, in the order of their starts."""
        lives = list[Life]()
        for machine in self.machines:
            for log in machine.disk.glob(f"var/cache/shop-{program}/*.life"):
                *lines, _incomplete = log.read_text().split("\n")
                if lines:
                    release = log.name.partition("-")[0]
                    lives.append(Life(float(lines[0]), float(lines[-1]), machine, release))
        return sorted(lives, key=lambda life: life.start_s)

    def next_life(self, program: str, after_s: float) -> Life:
        """Wait for the first process of a program that starts after a time."""

        def later() -> list[Life]:
            return [life for life in self.lives(program) if life.start_s > after_s]

        return poll_until(later, lambda: self.lives(program), timeout_s=NEXT_RUN_S)[0]

    def ticks(self) -> list[int]:
        """Return the minute of each task that beat has sent and a worker has run."""
        logs = (machine.disk / "var/cache/shop-tasks/ticks" for machine in self.machines)
        return [int(line) for log in logs if log.exists() for line in log.read_text().split()]

    def expect_active(self, release: str) -> Machine:
        """Wait until a release's beat lives and ``ps`` agrees, and return its machine."""
        now_s = time.time()

        def is_alive() -> bool:
            return any(
                life.end_s > now_s and life.release == release for life in self.lives("beat")
            )

        poll_until(is_alive, lambda: self.lives("beat"))
        active = self.lives("beat")[-1].machine

        wanted = {other.name: "standby" for other in self.others(active)} | {active.name: "active"}
        poll_until(lambda: roles_of_beat(active) == wanted, lambda: ps(active))
        return active

    def expect_takeover(self, lost: Machine, fault_s: float) -> None:
        successor = self.next_life("beat", fault_s)
        print(f"{successor.machine.name} took over after {successor.start_s - fault_s:.1f} s.")
        assert successor.machine is not lost
        assert successor.start_s - fault_s <= TAKEOVER_S

    def wait_for_a_started_minute(self) -> None:
        """Wait until no run is about to start, as a fault just after its claim would lose it."""

        def has_started() -> bool:
            minute = (time.time() + 5) // 60
            return any(run.minute == minute for run in self.lives("expire"))

        poll_until(has_started, lambda: self.lives("expire"), timeout_s=NEXT_RUN_S)


def ps(machine: Machine) -> str:
    return machine.run("script -qec 'stty cols 200; NO_COLOR=1 waypost ps' /dev/null")


def roles_of_beat(machine: Machine) -> dict[str, str]:
    """Return whether ``waypost ps`` shows beat as active or as a standby, by machine."""
    return dict(re.findall(r"(m\d) +beat .* 1 (active|standby) ", ps(machine)))


def has_timer_ended(machine: Machine) -> bool:
    """Return whether the job's unit has run since the boot, and has now exited with 0."""
    unit = machine.run("systemctl show --all --state=loaded 'shop-expire@*.service'").split("\n")
    return {"ActiveState=inactive", "ExecMainCode=1", "ExecMainStatus=0"} <= set(unit)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    pytest.importorskip("celery")
    if not shutil.which("redis-server") or not shutil.which("nft"):
        pytest.skip("needs Redis and nft (apt-get install redis-server nftables)")

    with booted(tmp_path, ["m1", "m2", "m3", "laptop"]) as (*machines, laptop):
        site = Site(laptop, machines)
        yield site
        print(*site.lives("beat"), "", *site.lives("expire"), sorted(site.ticks()), sep="\n")


def test_singletons_never_run_twice(site: Site) -> None:
    site.edit("first")
    site.deploy("--env-file production.env")

    cut_power_of_beat(site)
    long_run = partition_beat(site)
    deploy_during(site, long_run)
    partition_job(site, long_run)
    reject_broken_beat(site)
    roll_back(site)

    for program in "beat", "expire":
        for earlier, later in itertools.pairwise(site.lives(program)):
            assert earlier.end_s < later.start_s, program

    minutes = [run.minute for run in site.lives("expire")]
    assert minutes == list(range(minutes[0], minutes[-1] + 1))

    ticks = site.ticks()
    assert len(ticks) == len(set(ticks)) > 0


def cut_power_of_beat(site: Site) -> None:
    """Keep the machine off for a time of the job, so that its timer catches up at the boot."""
    active = site.expect_active("first")
    site.wait_for_a_started_minute()

    fault_s = time.time()
    active.cut_power()
    site.expect_takeover(active, fault_s)
    site.next_life("expire", fault_s)

    active.boot()
    poll_until(lambda: has_timer_ended(active), "the timer catches up")
    assert site.expect_active("first") is not active


def partition_beat(site: Site) -> Life:
    """Cut the machine off for a time of the job, and return that run, which does not end."""
    active = site.expect_active("first")
    site.wait_for_a_started_minute()

    fault_s = time.time()
    with site.partitioned(active):
        site.expect_takeover(active, fault_s)
        run = site.next_life("expire", fault_s)
        run.machine.write("/srv/hold", "")

    assert run.machine is not active
    assert site.expect_active("first") is not active
    return run


def deploy_during(site: Site, run: Life) -> None:
    site.edit("second")
    site.deploy()
    site.expect_active("second")

    now_s = time.time()
    poll_until(lambda: site.lives("expire")[-1].end_s > now_s, "the run continues")
    assert site.lives("expire")[-1].start_s == run.start_s


def partition_job(site: Site, run: Life) -> None:
    """Cut off the running job when the next time has come, for which the others wait."""
    poll_until(lambda: time.time() // 60 > run.minute, timeout_s=NEXT_RUN_S)

    with site.partitioned(run.machine):
        successor = site.next_life("expire", run.start_s)
    run.machine.run("rm /srv/hold")

    assert successor.machine is not run.machine
    assert successor.release == "second"
    site.expect_active("second")


def reject_broken_beat(site: Site) -> None:
    """The standbys of this release stay up, because they do not start the command."""
    site.edit("broken")
    output = site.deploy(code=5)

    assert re.search(r"(?m)^beat \S+: failed", output)
    assert "This beat is broken." in output
    assert "broken" in {life.release for life in site.lives("beat")}
    site.expect_active("second")


def roll_back(site: Site) -> None:
    """Undo the accepted part of the broken release, and then the second release."""
    site.deploy("--rollback")
    site.expect_active("second")

    site.deploy("--rollback")
    active = site.expect_active("first")
    assert site.next_life("expire", time.time()).release == "first"

    def problems() -> list[object]:
        return json.loads(active.attempt("waypost status --json").out)["problems"]

    poll_until(lambda: not problems(), problems)
