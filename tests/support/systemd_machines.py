"""Machines with a real systemd and sshd, whose power a test can cut. This needs Linux and root.

systemd is process 1 of each machine's namespaces, and sees none of the host's units. A machine has
the host's /usr, and its own /etc, /opt, /srv, /usr/local and /var, which survive a power cut. Its
network reaches only the other machines. A power cut sends no packet, but it loses no unsynced
write either.

The host's Python and checkout may be closed to other users, so a machine sees them below /opt.
"""

import compileall
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final

import pytest

import waypost
from tests.support.paths import ROOT
from tests.support.processes import Process, Result, run_process
from tests.support.waiting import poll_until

PYTHON: Final = "/opt/waypost/bin/python"
"""The Python of a machine that has this checkout of Waypost."""
_PATH: Final = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PROGRAMS: Final = "/lib/systemd/systemd", "sshd", "ssh", "ip", "unshare", "nsenter", "setpriv"
_DIES_WITH_TEST: Final = "setpriv", "--pdeathsig=KILL"
_NAMESPACES: Final = "--net", "--pid", "--cgroup", "--uts", "--ipc", "--mount-proc", "--kill-child"
_SOURCES: Final = Path(waypost.__file__).parents[1]
_FROM_HOST: Final = "alternatives", "ld.so.conf", "ld.so.conf.d", "login.defs", "os-release"
"""The parts of the host's /etc that a machine needs."""
_BOOT: Final = r"""
echo; read plugged
ip link set lo up; ip address add $ADDRESS/24 dev eth0; ip link set eth0 up
ip route add default dev eth0
mount --bind -o ro "$PYTHON" opt/python
mount --bind -o ro "$PACKAGES" opt/packages
mount --bind -o ro "$SOURCES" opt/sources
for each in etc opt srv usr/local var; do mount --no-canonicalize --rbind $each /$each; done
cd /
mount --bind -o ro /proc/sys /proc/sys
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
for each in /dev/console /dev/kmsg; do [ ! -e $each ] || mount --bind /dev/null $each; done
for each in /run /tmp /dev/shm /lib/systemd/system-generators; do
  mount --make-shared -t tmpfs tmpfs $each  # LoadCredential needs the propagation.
done
mkdir -p /run/sshd /run/systemd/journal
touch /run/systemd/journal/flushed  # journald then writes to /var at once.
hostname -F /etc/hostname
ldconfig
exec env -i container=test \
  SYSTEMD_UNIT_PATH=/run/systemd/transient:/etc/systemd/system:/etc/systemd/base \
  /lib/systemd/systemd --unit=multi-user.target --log-target=journal
"""
_FILES: Final = {
    "etc/passwd": "root:x:0:0::/:/bin/sh\nsshd:x:100:65534::/run/sshd:/bin/false\n",
    "etc/shadow": "root:*:::::::\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nshadow: files\nhosts: files\n",
    "etc/ld.so.conf.d/0-python.conf": "/usr/local/lib\n",
    "etc/ssh/ssh_config": "IdentityFile /etc/ssh/key\nUserKnownHostsFile /etc/ssh/known_hosts\n",
    "etc/ssh/sshd_config": "HostKey /etc/ssh/key\nAuthorizedKeysFile /etc/ssh/key.pub\n",
    "etc/systemd/journald.conf": "[Journal]\nReadKMsg=no\nAudit=\nStorage=persistent\n",
    "etc/systemd/base/sshd.service": "[Service]\nType=notify\nExecStart=/usr/sbin/sshd -D -e\n",
    "etc/systemd/base/multi-user.target": "[Unit]\nWants=systemd-journald.service sshd.service\n",
    **{
        f"etc/systemd/base/{name}.target": "[Unit]\nDefaultDependencies=no\n"
        for name in ("sysinit", "basic", "timers", "network-online", "shutdown")
    },
    "usr/local/bin/waypost": f'#!/bin/sh\nexec {PYTHON} -P -m waypost "$@"\n',
}


class Machine:
    """One machine. Its commands run as root."""

    def __init__(self, name: str, number: int, disk: Path, cgroup: Path, switch: int) -> None:
        self.name, self.address, self.disk = name, f"10.0.0.{number}", disk
        self._number, self._cgroup, self._switch = number, cgroup, switch
        self._power: Process | None = None
        self._init = 0

    @property
    def network(self) -> Path:
        """The file that represents the machine's network namespace, while it is on."""
        return Path(f"/proc/{self._init}/ns/net")

    def boot(self) -> None:
        """Switch the machine on, and wait until it accepts SSH connections."""
        self._cgroup.mkdir()
        enter = "sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self._cgroup
        env = {"PATH": _PATH, "ADDRESS": self.address, "SOURCES": str(_SOURCES)}
        env |= {"PYTHON": sys.base_prefix, "PACKAGES": sysconfig.get_path("purelib")}
        command = [*_DIES_WITH_TEST, *enter, "unshare", *_NAMESPACES, "sh", "-ec", _BOOT]
        self._power = power = Process(
            command, env=env, cwd=self.disk, stdin=subprocess.PIPE, start_new_session=True
        )
        power.read_line()
        members = map(int, (self._cgroup / "cgroup.procs").read_text().split())
        (self._init,) = set(members) - {power.pid}
        # The other machines have cached the hardware address of the last boot.
        peer = f"name eth0 address 02:00:00:00:00:{self._number:02x} netns {power.pid}"
        self._at_switch(f"link add {self.name} up master hub type veth peer {peer}")
        power.write_line("")
        power.expect(lambda: self.attempt("systemctl is-active sshd").code == 0, "sshd starts")

    def cut_power(self) -> None:
        """End all processes at once, unless the machine is off."""
        if self._power is None:
            return
        if self._power.is_running and self._init:
            # Unplug it first, or the kernel would close the connections for the processes.
            self._at_switch(f"link delete {self.name}")
            os.kill(self._init, signal.SIGKILL)
            self._power.wait()
        self._power.kill()
        self._power, self._init = None, 0
        poll_until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text())
        for folder, _, _ in os.walk(self._cgroup, topdown=False):
            Path(folder).rmdir()

    def start(self, script: str) -> Process:
        """Start a shell script. It ends with the machine at the latest."""
        assert self._init, f"{self.name} is off."
        enter = "nsenter", f"--target={self._init}", "--all"
        return Process([*enter, "sh", "-ec", script], env={"PATH": _PATH, "LANG": "C.UTF-8"})

    def attempt(self, script: str) -> Result:
        """Run a shell script to its end."""
        with self.start(script) as process:
            return process.wait(timeout_s=120)

    def run(self, script: str) -> str:
        """Return the output of a shell script, which must succeed."""
        result = self.attempt(script)
        assert result.code == 0, f"{self.name}: {script}\n{result.out}{result.err}"
        return result.out.strip()

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file to the machine's disk."""
        (file := self.disk / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def _at_switch(self, arguments: str) -> None:
        command = ["nsenter", f"--target={self._switch}", "--net", "ip", *arguments.split()]
        subprocess.run(command, env={"PATH": _PATH}, check=True)


@contextlib.contextmanager
def booted(directory: Path, names: Sequence[str]) -> Generator[list[Machine]]:
    """Yield machines that have Waypost and reach each other by name, or skip the test."""
    with contextlib.ExitStack() as stack:
        stack.callback((cgroup := _new_cgroup()).rmdir)
        stack.callback(os.umask, os.umask(0o022))
        # The machines cannot write bytecode, so each of their processes would compile the package.
        compileall.compile_dir(_SOURCES / "waypost", quiet=2)
        bridge = "ip link add hub up type bridge; echo; exec sleep infinity"
        command = [*_DIES_WITH_TEST, "unshare", "--net", "sh", "-ec", bridge]
        switch = stack.enter_context(Process(command, env={"PATH": _PATH}))
        switch.read_line()
        machines = [
            Machine(name, number, directory / name, cgroup / name, switch.pid)
            for number, name in enumerate(names, 1)
        ]
        key = directory / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        for machine in machines:
            _install_system(machine, machines, key)
            _install_python(machine)
            stack.callback(machine.cut_power)
            machine.boot()
        yield machines


def _new_cgroup() -> Path:
    """Create a control group below that of the test, or skip the test."""
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("needs root on Linux")
    if missing := [each for each in _PROGRAMS if not shutil.which(each, path=_PATH)]:
        pytest.skip(f"needs {', '.join(missing)}")
    if run_process(["unshare", *_NAMESPACES, "mount", "-t", "sysfs", "sysfs", "/sys"]).code:
        pytest.skip("needs the right to create namespaces and to mount")
    mounts = run_process(["findmnt", "--noheadings", "--types=cgroup2", "--output=TARGET"]).out
    own = Path("/proc/self/cgroup").read_text().partition("0::")[2].strip()
    for mount in mounts.split():
        with contextlib.suppress(OSError):
            return Path(tempfile.mkdtemp(prefix="waypost-test-", dir=mount + own))
    pytest.skip("needs a writable cgroup2")


def _install_system(machine: Machine, machines: Sequence[Machine], key: Path) -> None:
    for path, text in _FILES.items():
        machine.write(path, text, 0o755 if text.startswith("#!") else 0o644)
    for folder in "etc/systemd/system", "srv", "var/cache", "var/lib", "var/log/journal", "var/tmp":
        (machine.disk / folder).mkdir(parents=True)
    etc = machine.disk / "etc"
    subprocess.run(["cp", "--archive", *_FROM_HOST, etc], cwd="/etc", check=True)
    for unit in "journald.service", "journald.socket", "journald-dev-log.socket":
        shutil.copy(f"/lib/systemd/system/systemd-{unit}", etc / "systemd/base")
    hosts = "".join(f"{each.address} {each.name}\n" for each in machines)
    machine.write("etc/hosts", f"127.0.0.1 localhost\n{hosts}")
    machine.write("etc/hostname", f"{machine.name}\n")
    machine.write("etc/machine-id", f"{os.urandom(16).hex()}\n")
    machine.write("etc/ssh/key", key.read_text(), 0o600)
    machine.write("etc/ssh/key.pub", public := key.with_suffix(".pub").read_text())
    machine.write("etc/ssh/known_hosts", f"* {public}")


def _install_python(machine: Machine) -> None:
    """Create a virtual environment from the folders that the boot mounts below /opt."""
    for folder in "opt/python", "opt/packages", "opt/sources", "opt/waypost/bin", "usr/local/lib":
        (machine.disk / folder).mkdir(parents=True)
    python = f"python{sysconfig.get_python_version()}{'t' if 't' in sys.abiflags else ''}"
    (machine.disk / PYTHON.lstrip("/")).symlink_to(f"/opt/python/bin/{python}")
    machine.write("opt/waypost/pyvenv.cfg", "home = /opt/python/bin\n")
    packages = f"opt/waypost/lib/{python}/site-packages"
    machine.write(f"{packages}/checkout.pth", "/opt/sources\n/opt/packages\n")
    # The CPython of conda-forge looks for time zones under its original path, which may be hidden.
    time_zones = "import os; os.environ['PYTHONTZPATH'] = '/usr/share/zoneinfo'\n"
    machine.write(f"{packages}/time-zones.pth", time_zones)
    machine.write(f"{packages}/waypost.pth", (ROOT / "src/waypost.pth").read_text())
    # The interpreter may look for its library at the host's path.
    for each in Path(sys.base_prefix, "lib").glob("libpython*.so.*"):
        (machine.disk / "usr/local/lib" / each.name).symlink_to(f"/opt/python/lib/{each.name}")
