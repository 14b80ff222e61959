"""Kill the command, or cut a machine's power, at each step of a deploy.

The command runs on a laptop. It uses the node of the machine ``lead``, and ``other`` has none. A
wrapper around the laptop's ssh holds back one request, so each fault hits its step exactly.
"""

import contextlib
from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

import pytest

from tests.support.processes import Process
from tests.support.systemd_machines import PYTHON, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import DEPLOY_S, Release, Shop

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.xdist_group("interruptions"),
    pytest.mark.timeout(600),
]

SSH: Final = f"""#!/bin/bash
exec /usr/bin/ssh "$@" < <({PYTHON} /srv/relay.py $PPID 2>/dev/null)
"""
RELAY: Final = """
import os, sys, time
from pathlib import Path
import msgspec

while header := sys.stdin.buffer.read(4):
    message = sys.stdin.buffer.read(int.from_bytes(header))
    try:
        request = msgspec.json.encode(msgspec.msgpack.decode(message)).decode()
    except msgspec.DecodeError:  # The greeting or a heartbeat.
        request = ""

    while (text := Path("/srv/hold").read_text()) and text in request:
        Path("/run/held").touch()
        time.sleep(0.1)
        os.kill(int(sys.argv[1]), 0)  # The request of a killed command is lost.
    sys.stdout.buffer.write(header + message)
    sys.stdout.buffer.flush()
"""


class Step(NamedTuple):
    request: str
    """A part of the request, as JSON, before which the deploy is interrupted."""
    changed: tuple[str, ...]
    """The programs that the release changes. The first one has started by then."""
    accepted: tuple[str, ...] = ()
    """The programs that are already new."""
    hold_s: int = 0


STEPS: Final = {
    "job": Step('"trial",["migrate"', ("migrate", "api")),
    "canary": Step('"verdict",["api"', ("api",), hold_s=10),
    "passed-canary": Step('"accept",[["api"', ("api",), hold_s=2),
    "between-programs": Step('"prepare",["web"', ("api", "web"), accepted=("api",)),
    "stop-first": Step('["trials"', ("db",)),
    "worker": Step('"trial",["mail"', ("mail",)),
    "final-apply": Step('"finish_registry"', ("api",), accepted=("api",)),
}


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with booted(tmp_path_factory.mktemp("machines"), ["lead", "other", "laptop"]) as machines:
        lead, other, laptop = machines
        laptop.write("/usr/local/bin/ssh", SSH, 0o755)
        laptop.write("/srv/relay.py", RELAY)
        laptop.write("/srv/hold", "")
        places = {"db": [other], "migrate": [other], "api": [lead, other], "web": [lead, other]}
        shop = Shop(laptop, [lead, other], places | {"gateway": [lead], "mail": [lead, other]})
        shop.install_one_node()
        shop.deploy(shop.release())
        yield shop


@pytest.mark.parametrize("fault", ["kill", "lead", "other"])
@pytest.mark.parametrize("name", STEPS)
def test_accepted_release_serves_and_second_run_converges(
    shop: Shop, name: str, fault: str
) -> None:
    step = STEPS[name]
    release = shop.release(*step.changed, hold_s=step.hold_s)
    with contextlib.ExitStack() as stack:
        with held(shop, step, release, stack) as command:
            if fault == "kill":
                shop.laptop.run("kill -9 $(cat /run/deploy.pid)")
                command.wait()
            else:
                (machine,) = (each for each in shop.machines if each.name == fault)
                machine.cut_power()
                machine.boot()
        result = command.wait(DEPLOY_S)
    print(result.out)
    assert "Traceback" not in result.out
    assert fault == "kill" or result.code == 5

    accepted = shop.accepted.versions | {each: release.versions[each] for each in step.accepted}
    # The lead accepts the version before the command notices the loss of the other machine.
    is_split = (name, fault) == ("passed-canary", "other")
    shop.expect_serving(accepted, **({"api": release.versions["api"]} if is_split else {}))

    shop.deploy(release)
    shop.expect_settled()
    shop.expect_applied()
    if name == "job":  # Only the loss of its own machine ends a job early.
        runs = shop.starts("migrate", shop.machines[1]).count(release.versions["migrate"])
        assert runs == (2 if fault == "other" else 1)


@contextlib.contextmanager
def held(
    shop: Shop, step: Step, release: Release, stack: contextlib.ExitStack
) -> Generator[Process]:
    """Start a deploy, and keep it in a step during a block. It ends with ``stack``."""
    laptop, program = shop.laptop, step.changed[0]
    version, slow = release.versions[program], shop.machines[1].disk / "srv/slow-migration"
    is_canary = step == STEPS["canary"]
    slow.touch()
    laptop.run("rm -f /run/held")
    laptop.write("/srv/hold", "" if is_canary else step.request)
    try:
        command = stack.enter_context(shop.start_deploy(release))
        if is_canary:  # The first verdicts precede the canary.
            command.wait_for_stdout("step 1 of 1")
            laptop.write("/srv/hold", step.request)
        command.expect(lambda: laptop.attempt("test -e /run/held").code == 0, step.request)
        poll_until(lambda: all(version in shop.starts(program, e) for e in shop.places[program]))
        yield command
    finally:
        laptop.write("/srv/hold", "")
        slow.unlink()
