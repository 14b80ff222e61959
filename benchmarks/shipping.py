"""Compare the copy of ``waypost deploy --from`` with ``rsync --link-dest``, to three machines.

The project is a Git repository with 100,000 unchanged files and one changed file. Each machine is
an sshd with its own /var/lib, which ssh reaches through a pipe. This needs Linux, root, git, rsync
and OpenSSH.
"""

import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import patch

from benchmarks.against import ROOT
from benchmarks.rounds import OURS, Figures, Targets, alternate, print_table
from waypost._apps.deploy import requests, units
from waypost._apps.deploy.shipping import copying, selection

FILES = 100_000
FILES_PER_FOLDER = 50
MACHINES = "m1", "m2", "m3"
ROUNDS = 5
RSYNC = "rsync"
ROW = f"One changed file among {FILES:,}, to three machines, s"
TARGETS: Targets = {ROW: (RSYNC, 2)}
SOURCE = "shop"

_MACHINE = """
cd "$(dirname "$0")"
mount --bind "$1" /var/lib
for file in passwd group; do mount --bind $file /etc/$file; done
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/sshd /run/systemd/system
exec /usr/sbin/sshd -i -e -f sshd_config
"""


def _create_machines(directory: Path) -> None:
    """Create the machines' disks, and an ``ssh`` in ``directory`` that reaches only them."""
    key = directory / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    files = {
        "machine": _MACHINE,
        "passwd": "root:*:0:0::/:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\n",
        "group": f"root:x:0:\n{units.builder_of(SOURCE)}:x:999:\n",
        "known_hosts": f"* {key.with_suffix('.pub').read_text()}",
        "sshd_config": (
            f"HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nLogLevel ERROR\n"
            f"SetEnv PATH={directory}:/usr/bin:/bin PYTHONPATH={ROOT}/src\n"
        ),
        "ssh_config": (
            f"IdentityFile {key}\nUserKnownHostsFile {directory}/known_hosts\n"
            f"ProxyCommand unshare --mount --net sh -e {directory}/machine %h\n"
        ),
        "ssh": f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n',
        "waypost": f'#!/bin/sh\nexec {sys.executable} -P -m waypost "$@"\n',
    }
    for name, text in files.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    for machine in MACHINES:
        (directory / machine / "rsync").mkdir(parents=True)


def _create_project(project: Path) -> None:
    """Create files of 100 to 4,000 bytes, and commit them."""
    generator = random.Random(1)
    for number in range(FILES):
        folder_number = number // FILES_PER_FOLDER
        file = project / f"package{folder_number // 40}/module{folder_number}/file{number}.py"
        if number % FILES_PER_FOLDER == 0:
            file.parent.mkdir(parents=True)
        file.write_text(generator.randbytes(generator.randint(50, 2000)).hex())

    (project / "services.toml").write_text(f'source = "{SOURCE}"\n')
    (project / "changed.py").touch()
    settings = "user.name=benchmark", "user.email=", "gc.auto=0", "core.bigFileThreshold=1"
    git = ["git", *(word for setting in settings for word in ("-c", setting))]
    for command in "init --quiet", "add .", "commit --quiet --message=Start":
        subprocess.run([*git, *command.split()], cwd=project, check=True)


def _on_machines(work: Callable[[str], None]) -> None:
    with ThreadPoolExecutor(len(MACHINES)) as pool:
        list(pool.map(work, MACHINES))


def _ship(project: Path, number: int) -> None:
    files = selection.select(project, (), None, print)
    name = f"{number:012x}"

    def send(target: str) -> None:
        with requests.connect(target) as machine:
            machine.open_application(SOURCE)
            copying.copy(machine.releases, name, files, will_build=False, progress=print)
            machine.releases.complete(name)

    _on_machines(send)


def _rsync(project: Path, number: int) -> None:
    def send(target: str) -> None:
        options = ["--archive", "--exclude=/.git"]
        if number:
            options.append(f"--link-dest=../{number - 1}")
        destination = f"{target}:/var/lib/rsync/{number}"
        subprocess.run(["rsync", *options, f"{project}/", destination], check=True)

    _on_machines(send)


def measure(rounds: int) -> tuple[dict[str, list[Figures]], Targets]:
    """Return the time of each side's rounds, after a first release that is not measured."""
    if os.geteuid() or not all(map(shutil.which, ("git", "rsync", "ssh", "/usr/sbin/sshd"))):
        raise RuntimeError("This needs root, git, rsync and OpenSSH. Install them, and use sudo.")

    with (
        tempfile.TemporaryDirectory() as name,
        patch.dict(os.environ, PATH=f"{name}:{os.environ['PATH']}"),
    ):
        project = Path(name, "project")
        _create_project(project)
        _create_machines(Path(name))

        def release(send: Callable[[Path, int], None], numbers: itertools.count[int]) -> Figures:
            (project / "changed.py").write_text(f"BUILT = {time.time_ns()}\n")
            os.sync()  # Waypost would otherwise wait for the writes that rsync has left.
            started_s = time.monotonic()
            send(project, next(numbers))
            return {ROW: time.monotonic() - started_s}

        sides = {
            OURS: partial(release, _ship, itertools.count()),
            RSYNC: partial(release, _rsync, itertools.count()),
        }
        for side, first_release in sides.items():
            print(f"The first release took {first_release()[ROW]:.1f} s with {side}.", flush=True)
        return alternate(sides, rounds), TARGETS


def main() -> int:
    return 0 if print_table(*measure(ROUNDS)) else 1


if __name__ == "__main__":
    sys.exit(main())
