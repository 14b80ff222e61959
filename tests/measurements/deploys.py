"""The rows of ``python -m benchmarks matrix`` that need machines with systemd.

A laptop runs each command over ssh. The CPU time covers the command and the whole machine, with its
systemd, sshd, node and programs. The machines always run this build.
"""

import resource
import sys
from collections.abc import Callable, Iterator
from functools import partial

from benchmarks.matrix import runner
from benchmarks.matrix.bench import Bench, Row
from benchmarks.matrix.commands import application
from tests.support.systemd_machines import PYTHON, Machine, booted

_SERVER = f"{PYTHON} -m http.server --bind 0.0.0.0"
_DEPLOY = "waypost deploy --ssh m1 --from . --now"
_LOGS = "waypost logs --ssh m1 --since 1h"
_JOURNAL = "ssh m1 journalctl --since -1h"


def _laptop(bench: Bench) -> tuple[Machine, Callable[..., Row]]:
    """Return a laptop, and a function that makes a row from a name and a script for it."""
    assert bench.python == sys.executable, "The machines cannot run another build."
    machine, laptop = bench.enter_context(booted(bench.directory, ["m1", "laptop"]))
    machine.write("/etc/systemd/journald.conf.d/all.conf", "[Journal]\nRateLimitBurst=0\n")
    machine.run("systemctl restart systemd-journald")
    machine.run(f"waypost serve --install --host {machine.address}")

    def used_s() -> float:
        machine_us = int(machine.run("cat /sys/fs/cgroup/cpu.stat").split()[1])
        return machine_us / 1e6 + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    def run(script: str) -> None:
        before_s = used_s()
        laptop.run(f"cd /srv/project; {script} >/dev/null")
        bench.commands_s += used_s() - before_s

    return laptop, lambda name, script, **fields: Row(name, partial(run, script), **fields)


def programs(bench: Bench, size: int) -> Iterator[Row]:
    """'deploy --ssh --from', logs and a rollback, with N programs."""
    laptop, row = _laptop(bench)
    laptop.write("/srv/project/services.toml", application(size, f"{_SERVER} $PORT"))
    step = partial(row, units=size, is_step=True)
    yield step("The first deploy, per program", _DEPLOY)
    yield step("A deploy without a change, per program", _DEPLOY)
    yield step("A new release, per program", f"touch new; {_DEPLOY}")
    yield step("A rollback, per program", f"{_DEPLOY} --rollback")
    yield step("logs, per program", _LOGS)


def release(bench: Bench, size: int) -> Iterator[Row]:
    """'deploy --ssh --from' with N files of 1 kB, and 'logs' of a program that prints N lines."""
    laptop, row = _laptop(bench)
    laptop.write("/srv/project/services.toml", application(1, "sh print.sh $PORT"))
    laptop.write("/srv/project/print.sh", f"seq {size}; exec {_SERVER} $1")
    for number in range(size):
        laptop.write(f"/srv/project/lib{number // 50}/{number}.py", f"{number:1000}")
    step = partial(row, units=size, is_step=True)
    first, again = "The first deploy, per file", "One changed file, per file"
    yield step(first, _DEPLOY)
    yield step(first, "rsync --archive . m1:/srv/1", side="rsync")
    for name, options in ("logs, per line", ""), ("logs --grep, per line", "--grep 17"):
        yield step(name, f"{_LOGS} {options}")
        yield step(name, f"{_JOURNAL} {options}", side="journalctl")
    yield step(again, f"touch new; {_DEPLOY}")
    yield step(again, "rsync --archive --link-dest=../1 . m1:/srv/2", side="rsync")


GROUPS = runner.Group(programs, (2, 8)), runner.Group(release, (700, 20_000))

if __name__ == "__main__":
    sys.exit(runner.main([__spec__.name], __doc__, GROUPS, sys.argv[1:]))
