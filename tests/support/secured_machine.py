"""A secured node on a private network, at an address that programs do not trust as loopback."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

from tests.support.namespaces import private_loopback
from tests.support.processes import Process, run_process

HOST = "10.77.0.1"


class SecuredMachine(contextlib.ExitStack):
    """Runs shell commands in one folder. A command without a token acts as an admin."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.env = {name: value for name, value in os.environ.items() if name != "WAYPOST"} | {
            "PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "XDG_CACHE_HOME": str(folder / "cache"),
            "XDG_CONFIG_HOME": str(folder / "config"),
            "XDG_DATA_HOME": str(folder / "share"),
            "WAYPOST_INSTANCE_HOST": HOST,
        }

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).write_text(text)

    def run(self, command: str) -> str:
        """Run a command that must succeed, and return its output."""
        result = run_process(["sh", "-ec", command], cwd=self.folder, env=self.env)
        assert result.code == 0, result
        return result.out

    def start(self, command: str, **env: str) -> Process:
        """Start a command, which ends with the machine."""
        words = ["sh", "-c", f"exec {command}"]
        process = Process(words, cwd=self.folder, env=self.env | env, own_group=True)
        return self.enter_context(process)


@contextlib.contextmanager
def secured_machine(folder: Path) -> Generator[SecuredMachine]:
    """Start a node with the default ports. This needs root."""
    with private_loopback(), SecuredMachine(folder) as machine:
        subprocess.run(["ip", "address", "add", f"{HOST}/32", "dev", "lo"], check=True)
        machine.start(f"waypost serve --host {HOST} --data-dir data")
        machine.run("until waypost list identities; do sleep 0.2; done")
        yield machine
