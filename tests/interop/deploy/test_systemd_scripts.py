"""Run the systemd scripts of docs/how-to/deploy-versions.md, with security on.

systemd is process 1 of its own namespaces. It sees none of this machine's units.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.deploys import PROGRAMS, parse_calls, scripts
from tests.support.pages import Page
from tests.support.processes import Process
from tests.support.waiting import poll_until

pytestmark = pytest.mark.timeout(900)
UNIT = (
    Page("deploy-services.md")
    .files["orders.service"]
    .replace("/srv/orders/.venv", sys.prefix)
    .replace("/srv/orders", str(PROGRAMS))
    .replace("shop.asgi", "asgi")
    .replace("[Service]", "[Service]\nEnvironment=WAYPOST_INSTANCE_HOST=127.0.0.1")
    # Another user may be unable to read the checkout.
    .replace("DynamicUser=yes", "StandardOutput=append:/run/orders.log")
)
BOOT = r"""
ip link set lo up
mount --bind -o ro /proc/sys /proc/sys
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
[ ! -e /dev/console ] || mount --bind /dev/null /dev/console
mount --make-shared -t tmpfs tmpfs /run  # LoadCredential needs the propagation.
mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
for each in /var/cache /etc/systemd /lib/systemd/system-generators; do
  mount -t tmpfs tmpfs $each
done
mkdir -p /etc/systemd/system /etc/orders
for each in sysinit basic multi-user; do
  printf '[Unit]\n' >/etc/systemd/system/$each.target
done
export container=test SYSTEMD_UNIT_PATH=/etc/systemd/system
exec /lib/systemd/systemd --unit=multi-user.target --log-target=null
"""


class Machine:
    """The namespaces of a systemd."""

    def __init__(self, pid: str, directory: Path) -> None:
        self._directory = directory
        self._shell = ["nsenter", f"--target={pid}", "--all", "env", "-i", f"--chdir={directory}"]
        self._shell += [f"PATH={sys.prefix}/bin:{os.environ['PATH']}", f"HOME={directory}"]
        self._shell += ["WAYPOST=@/etc/orders/orders.token", "sh", "-ec"]

    def run(self, command: str) -> scripts.Outcome:
        return subprocess.run([*self._shell, command], capture_output=True, text=True, check=False)

    def start(self, command: str) -> Process:
        return Process([*self._shell, f"exec {command}"], own_group=True)

    def _deploy(self, unit: str, release: str, script: str) -> scripts.Outcome:
        unit = unit.replace("[Service]", f"[Service]\nEnvironment=RELEASE={release}")
        (self._directory / "orders.service").write_text(unit)
        return self.run(f"bash {script}")

    def replace(self, release: str) -> scripts.Outcome:
        unit = UNIT.replace("--port 8000 -- ", "-- ").replace("--port 8000", "--port 0")
        return self._deploy(unit, release, "deploy-systemd.sh")

    def restart(self, release: str) -> scripts.Outcome:
        return self._deploy(UNIT, release, "restart.sh 127.0.0.1:8000")


@pytest.fixture
def cgroup() -> Iterator[Path]:
    """A child of this process's control group, which systemd may manage."""
    mounts = subprocess.getoutput("findmnt --noheadings --types cgroup2 --output TARGET").split()
    if os.geteuid() or not mounts or not os.access(mounts[0], os.W_OK):
        pytest.skip("needs root and a writable cgroup2 file system")
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    (group := Path(mounts[0], own, f"waypost-test-{os.getpid()}")).mkdir()
    yield group
    poll_until(lambda: "populated 0" in (group / "cgroup.events").read_text())
    for directory, _, _ in os.walk(group, topdown=False):
        Path(directory).rmdir()


@pytest.fixture
def machine(cgroup: Path, tmp_path: Path) -> Iterator[Machine]:
    """A machine with a secured node, and the release "1.0"."""
    scripts.write_files(tmp_path)
    (tmp_path / "orders.toml").write_text(scripts.SHORT_PLAN)
    unshare = "unshare --net --pid --cgroup --uts --ipc --mount-proc --kill-child"
    boot = f'echo $$ >{cgroup}/cgroup.procs; exec {unshare} sh -ec "$0"'
    with ExitStack() as stack:
        init = stack.enter_context(Process(["sh", "-ec", boot, BOOT]))
        find = f"pgrep --exact --parent {init.pid} systemd"
        machine = Machine(init.expect(lambda: subprocess.getoutput(find), "it booted"), tmp_path)
        init.expect(lambda: not machine.run("systemctl list-units").returncode, "it responded")
        node = stack.enter_context(
            machine.start("env -u WAYPOST waypost serve --host 0.0.0.0 --data-dir data")
        )
        setup = (
            "unset WAYPOST; waypost apply orders.toml --data-dir data;"
            "waypost allow orders --output /etc/orders/orders.token --data-dir data"
        )
        node.expect(lambda: not machine.run(setup).returncode, "it accepted the plan")
        # pytest shows this after a failure.
        stack.callback(lambda: print(machine.run("grep -v POST /run/orders.log | tail -40").stdout))
        scripts.expect(machine.replace, "1.0")
        yield machine


def test_deploy_fails_only_for_a_crash_or_a_rejection(machine: Machine) -> None:
    with machine.start(f"python {PROGRAMS}/shopper.py") as shopper:
        scripts.check_releases(machine.replace, lambda: parse_calls(shopper.out), ".service failed")

    assert len(machine.run("ls /etc/systemd/system/orders*").stdout.split()) == 1


def test_restart_fails_only_for_a_crash_or_a_rejection(machine: Machine) -> None:
    # The fixture's instance takes the place of a second machine.
    with machine.start(f"python {PROGRAMS}/shopper.py"):
        scripts.expect(machine.restart, "crash", ".service failed")
        scripts.expect(machine.restart, "faulty", scripts.REJECTED)
        scripts.expect(machine.restart, "slow")
