"""The names and the texts of a program's systemd units. This module performs no I/O.

Each replica of each version has its own unit. One target for each program lists the units that
start at boot, and has the ``Accepted`` record. Replacing that file is the only step that accepts a
version, so the record and the boot cannot disagree. See systemd.unit(5) and systemd.exec(5).

No unit runs anything as root, and none contains the value of a variable.
"""

from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath
from typing import Final

import msgspec

from waypost._application.programs import ProgramKind
from waypost._deploy.messages import Accepted

_MARK: Final = "X-Waypost="
"""Begins the line that tells whose file this is. systemd ignores keys that begin with X-."""
_HEADER: Final = "# Written by 'waypost deploy', which replaces and deletes this file."
_RESTART_S: Final = 2
"""The pause before a restart. Without a limit on restarts, it keeps a crash loop cheap."""


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    """The owner of a unit."""

    source: str
    program: str
    version: str = ""
    ports: tuple[int, ...] = ()
    runs_to_end: bool = False
    """Whether the unit is a job's process, which a deploy must never interrupt."""
    accepted: Accepted | None = None
    """The record in a target."""


class Replica(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one process. No text in them has a character that systemd interprets."""

    mark: Mark
    kind: ProgramKind
    is_scheduled: bool
    has_data: bool
    folder: str
    command: tuple[str, ...]
    variables: dict[str, str]
    token_file: str
    saved_files: dict[str, str]
    """The copy that the process sees in place of each file of the release."""
    after: tuple[str, ...]
    stop_s: float


def account_of(source: str, program: str) -> str:
    """Return the name of a program's user, folders and target."""
    return f"{source}-{program}"


def data_folder(account: str) -> PurePosixPath:
    return PurePosixPath("/var/lib", account)


def cache_folder(account: str) -> PurePosixPath:
    return PurePosixPath("/var/cache", account)


def replica_names(account: str, version: str, count: int, suffix: str = "service") -> list[str]:
    return [f"{account}@{version}-{number + 1}.{suffix}" for number in range(count)]


def booted_units(account: str, accepted: Accepted) -> list[str]:
    """Return the units that run while a version is accepted."""
    if accepted.kind == "job" and not accepted.is_scheduled:
        return []
    suffix = "timer" if accepted.is_scheduled else "service"
    return replica_names(account, accepted.version, accepted.replicas, suffix)


def mark_in(text: str) -> Mark | None:
    """Return the owner of a unit, or None if it is not from this command."""
    for line in text.splitlines() if text.startswith(_HEADER) else ():
        if line.startswith(_MARK):
            return msgspec.json.decode(line.removeprefix(_MARK), type=Mark)
    return None


def service_text(replica: Replica, *, is_trial: bool, rivals: Sequence[str] = ()) -> str:
    """Return the unit of a process.

    Args:
        replica: The settings.
        is_trial: Whether the version is not accepted yet, so that a crash must remain visible.
        rivals: The units that stop first. systemd starts them again if the trial fails.
    """
    mark, is_job = replica.mark, replica.kind == "job"
    account = account_of(mark.source, mark.program)
    unit = [
        "Wants=network-online.target",
        f"After={' '.join(('network-online.target', 'waypost.service', *replica.after, *rivals))}",
        "StartLimitIntervalSec=0",
        *([] if is_job else [f"PartOf={account}.target"]),
        *(f"{key}={' '.join(rivals)}" for key in ("Conflicts", "OnFailure") if rivals),
    ]
    lifecycle = [
        "Type=exec",
        f"Restart={'no' if is_trial else 'always'}",
        f"RestartSec={_RESTART_S}",
    ]
    if is_job:  # The unit remembers a success that an interrupted deploy has not recorded.
        lifecycle = ["Type=oneshot", f"RemainAfterExit={'no' if replica.is_scheduled else 'yes'}"]
    service = [
        *lifecycle,
        f"User={account}",
        f"WorkingDirectory={replica.folder}",
        f"ExecStart={' '.join(replica.command)}",
        f"SyslogIdentifier={account}",
        f"LoadCredential=waypost:{replica.token_file}",
        "Environment=WAYPOST=@/run/credentials/%n/waypost",
        *(f"Environment={name}={value}" for name, value in replica.variables.items()),
        *(f"BindReadOnlyPaths={copy}:{path}" for path, copy in replica.saved_files.items()),
        "KillMode=mixed",  # Only 'waypost run' gets the stop signal, so that it can drain.
        f"TimeoutStopSec={replica.stop_s:.0f}",
        *(f"CacheDirectory={account}", "CacheDirectoryMode=0700"),
        *((f"StateDirectory={account}", "StateDirectoryMode=0700") if replica.has_data else ()),
        "LimitNOFILE=65536",
        *("NoNewPrivileges=yes", "RestrictSUIDSGID=yes", "PrivateTmp=yes"),
        *("ProtectSystem=strict", "ProtectHome=read-only", "ProtectProc=invisible"),
    ]
    if any(port < 1024 for port in mark.ports):
        service.append("AmbientCapabilities=CAP_NET_BIND_SERVICE")
    return _text(mark, unit, "[Service]", *service)


def timer_text(mark: Mark, schedule: str) -> str:
    """Return a timer. It also starts a run that the machine has missed while it was off."""
    unit = [f"PartOf={account_of(mark.source, mark.program)}.target"]
    return _text(
        mark, unit, "[Timer]", f"OnCalendar={schedule}", "AccuracySec=1s", "Persistent=yes"
    )


def target_text(source: str, program: str, accepted: Accepted) -> str:
    wants = (f"Wants={each}" for each in booted_units(account_of(source, program), accepted))
    mark = Mark(source, program, accepted.version, accepted=accepted)
    return _text(mark, wants, "[Install]", "WantedBy=multi-user.target")


def _text(mark: Mark, unit: Iterable[str], *section: str) -> str:
    description = f"Description={mark.program} {mark.version} of {mark.source}"
    owner = _MARK + msgspec.json.encode(mark).decode()
    return "\n".join((_HEADER, "[Unit]", description, owner, *unit, "", *section, ""))
