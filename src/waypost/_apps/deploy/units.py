"""The names and the texts of a program's systemd units. This module performs no I/O.

Each replica of each version has its own unit. One target for each program lists the units that
start at boot, and stores the ``AcceptedVersion``. Replacing that file is the only step that accepts
a version, so a boot always starts the accepted one. See systemd.unit(5) and systemd.exec(5).

No unit contains the value of a variable. The only commands that run as root are the two with which
a one-time job's unit stores its success.
"""

import hashlib
import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Final

import msgspec

from waypost._apps.deploy.messages import AcceptedVersion
from waypost._apps.file.programs import ProgramKind

# The name of the directory in /var/lib that contains all volumes. Only root can enter it.
VOLUMES_NAME: Final = "waypost-volumes"
# The directory of the releases that `--from` has shipped, with a folder for each application.
RELEASES: Final = PurePosixPath("/var/lib/waypost-releases")

# Begins the line that tells whose file this is. systemd ignores keys that begin with X-.
_MARK: Final = "X-Waypost="

HEADER: Final = "# Written by 'waypost deploy', which replaces and deletes this file."

# The pause before a restart. Without a limit on restarts, it keeps a crash loop cheap.
_RESTART_S: Final = 2

# How long `waypost run` may take to report a kill, which is a connection and one write.
_ABORT_S: Final = 3

_STOP_TIMEOUT: Final = re.compile(r"(?<=\nTimeoutStopSec=)\d+")
_SCHEDULE: Final = re.compile(r"(?<=\nOnCalendar=).*")
_UNPRIVILEGED_PORT_MIN: Final = 1024
RESTRICTIONS: Final = (
    "NoNewPrivileges=yes",
    "RestrictSUIDSGID=yes",
    "PrivateTmp=yes",
    "TemporaryFileSystem=/dev/shm:mode=1777,nosuid",
    "ProtectSystem=strict",
    "ProtectHome=read-only",
    "ProtectProc=invisible",
)


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    """The line in a unit's file that names its application, program and version."""

    source: str
    program: str
    version: str = ""
    ports: tuple[int, ...] = ()

    # Whether the unit is a job's process, which a deploy never interrupts once it runs.
    runs_to_end: bool = False

    # The accepted version if the unit is a target, and otherwise None.
    accepted: AcceptedVersion | None = None

    job_key: str = ""  # The key under which a deploy records a one-time job's success, or "".
    namespace: str = ""  # The namespace of the application, or "" for the default one.

    # The members of `ports` that the deploy has chosen for the upstreams without a fixed port.
    proxy_ports: tuple[int, ...] = ()

    # The members of `ports` that other programs must not reach on loopback.
    loopback_ports: tuple[int, ...] = ()

    # The members of `ports` that other programs must not reach at any address of the machine.
    machine_ports: tuple[int, ...] = ()

    is_singleton: bool = False  # Whether the process takes a lock before it starts the program.

    @property
    def account(self) -> str:
        return account_of(self.source, self.program)


class UnitSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one process. They contain no character that systemd interprets."""

    mark: Mark
    kind: ProgramKind
    is_scheduled: bool
    has_data: bool
    folder: str
    command: tuple[str, ...]
    variables: dict[str, str]
    token_file: str
    # The copy that the process sees in place of each file of the release.
    saved_files: dict[str, str]
    after: tuple[str, ...]  # The units that start before this one, and stop after it.
    stop_s: float
    # The user of the program's volumes, which runs the process in place of its own, or "".
    volume_user: str = ""
    # The folder that the process sees in place of each volume and temporary path.
    writable_paths: dict[str, str] = {}
    # The file that a one-time job's unit renames after a success, and its new path.
    success_files: tuple[str, str] | None = None
    memory_bytes: int | None = None


def account_of(source: str, program: str) -> str:
    """Return the name of a program's user, folders and target."""
    return f"{source}-{program}"


def builder_of(source: str) -> str:
    """Return the user that builds an application. Only its group may enter the shipped releases."""
    # No program's user begins with "_". The hash keeps long names apart, within 31 characters.
    return f"_{source[:20]}-{hashlib.sha256(source.encode()).hexdigest()[:8]}"


def releases_folder(source: str) -> PurePosixPath:
    return RELEASES / source


def is_shipped(folder: str) -> bool:
    """Return True if a release folder is one that ``--from`` has created."""
    return PurePosixPath(folder).is_relative_to(RELEASES)


def title_of(namespace: str, name: str) -> str:
    """Return the word for a program on a command line."""
    return f"{namespace}/{name}" if namespace else name


def data_folder(account: str) -> PurePosixPath:
    return PurePosixPath("/var/lib", account)


def cache_folder(account: str) -> PurePosixPath:
    return PurePosixPath("/var/cache", account)


def cache_name(account: str, volume_user: str) -> str:
    """Return a program's folder in /var/cache.

    systemd gives that folder to the user of a starting unit, so two users cannot share one.
    """
    return f"{volume_user}/{account}" if volume_user else account


def volume_folder(source: str, path: str) -> PurePosixPath:
    return PurePosixPath("/var/lib", VOLUMES_NAME, source, folder_name_of(path))


def folder_name_of(path: str) -> str:
    """Return one name for a whole path, so that no folder is inside one that a program controls."""
    return path.replace("/", "+")


def replica_names(account: str, version: str, count: int, suffix: str = "service") -> list[str]:
    return [f"{account}@{version}-{number}.{suffix}" for number in range(1, count + 1)]


def booted_units(account: str, accepted: AcceptedVersion) -> list[str]:
    """Return the units that run while a version is accepted."""
    if accepted.runs_once:
        return []

    suffix = "timer" if accepted.is_scheduled else "service"
    return replica_names(account, accepted.version, accepted.replicas, suffix)


def mark_in(text: str) -> Mark | None:
    """Return the mark of a unit, or None if it is not from this command."""
    mark_text = mark_text_in(text)
    return msgspec.json.decode(mark_text, type=Mark) if mark_text else None


def mark_text_in(text: str) -> str:
    """Return the JSON of a unit's mark, or "" if the unit is not from this command."""
    if not text.startswith(HEADER):
        return ""

    for line in text.splitlines():
        if line.startswith(_MARK):
            return line.removeprefix(_MARK)
    return ""


def service_text(spec: UnitSpec, *, is_trial: bool, rivals: Sequence[str] = ()) -> str:
    """Return the unit of a process.

    Args:
        spec: The settings.
        is_trial: Whether the version is not accepted yet, so that a crash must remain visible.
        rivals: The units that stop first. systemd starts them again if the trial fails.
    """
    after = "network-online.target", "waypost.service", *spec.after, *rivals
    unit = ["Wants=network-online.target", f"After={' '.join(after)}", "StartLimitIntervalSec=0"]
    if spec.kind != "job":
        unit.append(f"PartOf={spec.mark.account}.target")
    if rivals:
        unit.append(f"Conflicts={' '.join(rivals)}")
        unit.append(f"OnFailure={' '.join(rivals)}")

    service = [*_lifecycle(spec, is_trial=is_trial), *_process(spec), *_permissions(spec)]
    return _text(spec.mark, unit, "[Service]", service)


def _lifecycle(spec: UnitSpec, *, is_trial: bool) -> list[str]:
    if spec.success_files:
        # "+" runs a command as root. If it fails, the job has still succeeded ("-"), and its unit
        # shows that by staying active. Syncing the file system also saves the job's own files.
        pending, succeeded = spec.success_files
        return [
            "Type=oneshot",
            "RemainAfterExit=yes",
            f"ExecStartPost=-+/bin/mv {pending} {succeeded}",
            f"ExecStartPost=-+/bin/sync --file-system {succeeded}",
        ]
    if spec.kind == "job":
        return ["Type=oneshot", "RemainAfterExit=no"]
    return [
        "Type=exec",
        f"Restart={'no' if is_trial else 'always'}",
        f"RestartSec={_RESTART_S}",
        "SuccessExitStatus=143",  # How a JVM or a shell exits after a clean stop on SIGTERM
    ]


def _process(spec: UnitSpec) -> list[str]:
    lines = [
        f"User={spec.volume_user or spec.mark.account}",
        f"WorkingDirectory={spec.folder}",
        f"ExecStart={' '.join(spec.command)}",
        f"SyslogIdentifier={spec.mark.account}",
        f"LoadCredential=waypost:{spec.token_file}",
        "Environment=WAYPOST=@/run/credentials/%n/waypost",
    ]
    for name, value in spec.variables.items():
        lines.append(f"Environment={name}={value}")
    for path, copy in spec.saved_files.items():
        lines.append(f"BindReadOnlyPaths={copy}:{path}")
    for path, folder in spec.writable_paths.items():
        lines.append(f"BindPaths={folder}:{path}")

    if spec.memory_bytes is not None:  # With swap, a leak would only slow the machine down.
        lines += f"MemoryMax={spec.memory_bytes}", "MemorySwapMax=0"

    # By default, systemd stops the whole unit if Linux kills one process for lack of memory. A
    # server such as gunicorn or PostgreSQL replaces that process by itself.
    lines.append("OOMPolicy=continue")
    lines.append("KillMode=mixed")  # Only 'waypost run' gets the stop signal, so that it can drain.
    lines.append(f"TimeoutStopSec={spec.stop_s:.0f}")
    if spec.kind != "job":  # On SIGABRT, 'waypost run' kills the program and records why.
        lines += "TimeoutStopFailureMode=abort", f"TimeoutAbortSec={_ABORT_S}"
    return lines


def with_stop_timeout(text: str, stop_s: float) -> str:
    """Return the text of a unit that has at least some seconds to stop."""
    return _STOP_TIMEOUT.sub(lambda old: f"{max(int(old[0]), stop_s):.0f}", text)


def _permissions(spec: UnitSpec) -> list[str]:
    cache = cache_name(spec.mark.account, spec.volume_user)
    lines = [f"CacheDirectory={cache}", "CacheDirectoryMode=0700"]
    if spec.volume_user:  # The program's own group can read its saved files.
        lines.append(f"SupplementaryGroups={spec.mark.account}")
    if is_shipped(spec.folder):
        lines.append(f"SupplementaryGroups={builder_of(spec.mark.source)}")
    if spec.has_data:
        lines += f"StateDirectory={spec.mark.account}", "StateDirectoryMode=0700"

    lines += "LimitNOFILE=65536", *RESTRICTIONS
    if any(port < _UNPRIVILEGED_PORT_MIN for port in spec.mark.ports):
        lines.append("AmbientCapabilities=CAP_NET_BIND_SERVICE")
    return lines


def claim_text(mark: Mark, user: str) -> str:
    """Return the lines of a unit that name its ports and its user."""
    return _text(mark, [], "[Service]", [f"User={user}"])


def timer_text(mark: Mark, schedule: str) -> str:
    """Return a timer. It also starts a run that the machine has missed while it was off."""
    timer = [f"OnCalendar={schedule}", "AccuracySec=1s", "Persistent=yes"]
    return _text(mark, [f"PartOf={mark.account}.target"], "[Timer]", timer)


def schedule_in(text: str) -> str:
    """Return the schedule in the text of a timer, or "" if it has none."""
    return "".join(_SCHEDULE.findall(text)[:1])


def target_text(source: str, program: str, accepted: AcceptedVersion, namespace: str = "") -> str:
    """Return the target that records a version, and starts its units at boot."""
    mark = Mark(source, program, accepted.version, accepted=accepted, namespace=namespace)
    wants = [f"Wants={unit}" for unit in booted_units(mark.account, accepted)]
    return _text(mark, wants, "[Install]", ["WantedBy=multi-user.target"])


def _text(mark: Mark, unit: Sequence[str], heading: str, section: Sequence[str]) -> str:
    description = f"Description={mark.program} {mark.version} of {mark.source}"
    mark_line = _MARK + msgspec.json.encode(mark).decode()
    return "\n".join((HEADER, "[Unit]", description, mark_line, *unit, "", heading, *section, ""))
