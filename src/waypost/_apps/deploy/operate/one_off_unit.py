"""The part of ``waypost exec`` that runs as root on a machine.

    waypost exec ── ssh ── this module ── socket ── waypost run --one-off ── the command
    (the client)           (root)                   (a transient unit of the program)

The transient unit has the settings of the accepted version's own unit, so both have the same user,
mounts and restrictions. It has no file among the application's units, so a deploy never sees it.

This module only copies bytes. The command line reaches the unit through the socket, so systemd
neither expands nor shows it, and the unit gets no descriptor of root's terminal.
"""

import queue
import secrets
import select
import socket
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from waypost._apps.deploy import connection, systemd_host, units
from waypost._apps.deploy.connection import in_background, write_all
from waypost._apps.deploy.on_machine import neighbors
from waypost._apps.deploy.operate.channel import CHUNK_BYTES, Channel, Enter
from waypost._apps.deploy.operate.inventory import DeployedProgram
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.systemctl import systemctl
from waypost._apps.file.private_ports import PROXY_PORTS_VARIABLE
from waypost.errors import Rejected

# The word in a transient unit's name where a replica has its version.
_ONE_OFF_VERSION: Final = "exec"

# The time between SIGTERM and SIGKILL. Nobody receives the command's output any more.
_STOP_S: Final = 5

# How long to wait for systemd to connect. It connects before it starts the unit's process, so only
# a failed start takes this long.
_CONNECT_S: Final = 30.0

# The settings in which a one-off command differs from a replica.
_OWN_SETTINGS: Final = {
    "Type": "exec",
    "Restart": "no",
    "RemainAfterExit": "no",
    "KillMode": "control-group",
    "TimeoutStopSec": str(_STOP_S),
    "TimeoutStopFailureMode": "terminate",
    "OOMPolicy": "continue",  # The unit must survive its command to report the exit code.
    "StandardError": "journal",
}


def serve(channel: Channel) -> None:
    """Start a unit for the program that the client chooses, and stop it with the connection."""
    assert sys.platform != "win32"
    program = channel.expect(Enter).program
    unit = f"{program.account}@{_ONE_OFF_VERSION}-{secrets.token_hex(4)}.service"

    root = Path("/")
    with neighbors.one_off_ports(root, unit, _unit_text(root, program)) as proxy_ports:
        try:
            with _start(program, unit, proxy_ports) as unit_socket:
                _relay(channel, unit_socket)
        finally:
            systemctl("stop", [unit], check=False)


def start_command(
    root: Path,
    program: DeployedProgram,
    unit: str,
    socket_path: str,
    proxy_ports: Sequence[int] = (),
) -> list[str]:
    """Return the command that starts a transient unit with the settings of a program.

    Raises:
        Rejected: The accepted version's unit has format 1, or it or its release folder is gone.
    """
    [replica] = units.replica_names(program.account, program.version, 1)
    # systemd expands "%n" to the unit's name only in a file, so do that here.
    text = _unit_text(root, program).replace("%n", unit)

    options = ["--quiet", "--collect", f"--unit={unit}"]
    options.append(f"--description=waypost exec {program.title}")
    # The removal of the program stops its target, and must leave no process with its secrets.
    options.append(f"--property=PartOf={program.account}.target")

    _, _, service_section = text.partition("\n[Service]\n")
    command = list[str]()
    for line in service_section.splitlines():
        key, _, value = line.partition("=")
        if key == "WorkingDirectory" and not Path(value).is_dir():
            raise Rejected(f"{program.title} needs {value}, which is gone. Restore that folder.")

        if key == "ExecStart":
            command = value.split()
        elif key == "ExecStartPost":  # A command is no success of the job.
            continue
        elif key == "BindPaths" and replica in value:
            options.append(f"--property={_temporary_mount(value)}")
        elif value.startswith(f"{PROXY_PORTS_VARIABLE}="):  # The replica uses its own ports.
            ports = ",".join(map(str, proxy_ports))
            options.append(f"--property={key}={PROXY_PORTS_VARIABLE}={ports}")
        elif key not in _OWN_SETTINGS:
            options.append(f"--property={line}")

    streams = dict.fromkeys(("StandardInput", "StandardOutput"), f"file:{socket_path}")
    for key, value in (_OWN_SETTINGS | streams).items():
        options.append(f"--property={key}={value}")
    return ["systemd-run", *options, "--", *command, "--one-off"]


def _temporary_mount(binding: str) -> str:
    """Return the setting that gives the command one of the program's temporary paths.

    The command shares the first replica's folder. If that is gone, as after a finished job, it gets
    an empty file system instead.
    """
    folder, _, path = binding.partition(":")
    if Path(folder).is_dir():
        return f"BindPaths={binding}"
    return f"TemporaryFileSystem={path}:mode=1777"


def _unit_text(root: Path, program: DeployedProgram) -> str:
    """Return a replica's unit file, or the copy that a deploy has saved for a finished job."""
    if not program.build:
        raise Rejected(
            f"An earlier build of Waypost has deployed {program.title}, and cannot run a command. "
            "Deploy the current release again."
        )

    [replica] = units.replica_names(program.account, program.version, 1)
    saved_job_unit = MachineState(root, program.source).saved_file(
        program.name, program.version, "unit"
    )
    for file in root / "etc/systemd/system" / replica, saved_job_unit:
        with suppress(FileNotFoundError):
            return file.read_text("utf-8")

    raise Rejected(
        f"{program.title} {program.version} has no unit. If a deploy has just replaced it, run "
        "the command again. Otherwise, deploy a new release."
    )


def _start(program: DeployedProgram, unit: str, proxy_ports: Sequence[int]) -> socket.socket:
    """Start the unit, and return the socket that is its input and its output."""
    assert sys.platform != "win32"
    with (
        tempfile.TemporaryDirectory(prefix="waypost-exec-", dir="/run") as private_folder,
        socket.socket(socket.AF_UNIX) as listener,
    ):
        path = f"{private_folder}/socket"
        listener.bind(path)
        listener.listen()
        listener.settimeout(_CONNECT_S)

        command = start_command(Path("/"), program, unit, path, proxy_ports)
        started = systemd_host.run(*command, check=False)
        if started.returncode == 0:
            with suppress(TimeoutError):
                return listener.accept()[0]

    reason = " ".join(started.stderr.split())
    raise Rejected(f"The command cannot start ({reason}). See 'waypost logs {program.title}'.")


def _relay(channel: Channel, unit_socket: socket.socket) -> None:
    """Copy both ways, until the unit has ended, or the client has ended or fallen silent."""
    ended = queue.SimpleQueue[None]()
    unit_socket.settimeout(connection.SILENCE_S)  # Give up on a unit that stops reading.

    def to_unit() -> None:
        with suppress(OSError):
            for data in channel.raw_input():
                with suppress(ConnectionError):  # The unit's last output is still on its way.
                    unit_socket.sendall(data)
        ended.put(None)

    def from_unit() -> None:
        with suppress(OSError, ValueError):
            while True:
                # Wait here and not in ``recv``, because the socket's timeout is meant for sending.
                select.select([unit_socket], [], [])
                data = unit_socket.recv(CHUNK_BYTES)
                if not data:
                    break
                write_all(channel.connection.outgoing, data)
        ended.put(None)

    in_background(to_unit)
    in_background(from_unit)
    ended.get()
    with suppress(OSError):  # A close would not reach the unit while a thread waits for it.
        unit_socket.shutdown(socket.SHUT_RDWR)
