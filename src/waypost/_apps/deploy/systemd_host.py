"""The operations with which root installs users, files and units on a machine with systemd."""

import contextlib
import json
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path, PurePath
from typing import Any, Final
lazy import grp
lazy import pwd

import msgspec

from waypost._base.os.files import sync_to_disk
from waypost.errors import Rejected

SYSTEMD_MIN: Final = 247  # The first version of systemd with `LoadCredential`.
NODE_USER: Final = "waypost"
# The whole environment of a command, so that the caller's variables cannot redirect root.
ENVIRONMENT: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8"}

# An upper bound for the messages that systemd logs about one invocation of a unit.
_NOTICES_MAX: Final = 20

# The id of systemd's message that Linux has killed a process of a unit for lack of memory.
_OUT_OF_MEMORY: Final = "fe6faa94e7774663a0da52717891d8ef"
# How a program ends if Linux kills it, or the command for which its shell waits.
KILL_ENDINGS: Final = "was killed by signal 9", "exited with code 137"
_LINKS_MAX: Final = 40  # The number of symlinks after which Linux reports a loop.


def require_systemd() -> None:
    """Raise ``Rejected`` unless this is root, on a machine that runs a recent systemd."""
    if sys.platform != "linux" or not Path("/run/systemd/system").is_dir():
        raise Rejected(
            "This machine does not run systemd. Use a Linux machine that does, or start 'waypost "
            "serve' and 'waypost run' with your own supervisor."
        )
    if os.geteuid() != 0:
        raise Rejected("Only root can install users and units. Run the command with sudo.")

    version = re.search(r"\d+", run("systemctl", "--version").stdout)
    if version is None or int(version[0]) < SYSTEMD_MIN:
        raise Rejected(
            f"This machine has systemd {version[0] if version else 'of an unknown version'}. "
            f"Upgrade it to {SYSTEMD_MIN} or later."
        )


def run(*words: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a system command with a fixed environment and no input, and capture its output.

    Raises:
        Rejected: The command cannot be started, or ``check`` is set and the command has failed.
    """
    try:
        process = subprocess.run(
            words,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            env=ENVIRONMENT,
            cwd="/",
            check=False,
        )
    except OSError as error:
        raise Rejected(f"Cannot run {words[0]} ({error.strerror}). Install it.") from None

    if check and process.returncode:
        command = " ".join(map(str, words))
        output = process.stderr or process.stdout
        reason = " ".join(output.split()) or f"exit code {process.returncode}"
        raise Rejected(f"'{command}' has failed ({reason}). Fix that, and try again.")
    return process


def write_file(path: Path, text: str | bytes, mode: int = 0o644, group: str | None = None) -> bool:
    """Replace a file atomically and durably. Return True if its text, mode or group has changed.

    The directory must exist, and no other user may be able to write to it.
    """
    if sys.platform == "win32":
        raise NotImplementedError

    content = text if isinstance(text, bytes) else text.encode(errors="surrogateescape")
    user_id = os.geteuid()
    group_id = os.getegid() if group is None else grp.getgrnam(group).gr_gid

    with contextlib.suppress(FileNotFoundError):
        status = path.lstat()
        has_owner = status.st_uid == user_id and status.st_gid == group_id
        has_mode = status.st_mode == stat.S_IFREG | mode
        if has_owner and has_mode and path.read_bytes() == content:
            return False

    descriptor, temporary = tempfile.mkstemp(prefix=".waypost-", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchown(descriptor, user_id, group_id)
            os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)

    sync_to_disk(path.parent)
    return True


def delete_tree(folder: Path, *, check: bool = True) -> None:
    """Delete a folder, without following a link or entering another file system."""
    # Unlike shutil.rmtree, rm copes with any depth.
    run("rm", "-rf", "--one-file-system", "--", str(folder), check=check)


def comment_of(name: str) -> str | None:
    """Return the comment of a user, "" if only a group has the name, or else None."""
    if sys.platform == "win32":
        raise NotImplementedError

    with contextlib.suppress(KeyError):
        return pwd.getpwnam(name).pw_gecos
    with contextlib.suppress(KeyError):
        grp.getgrnam(name)
        return ""
    return None


def user_id_of(name: str) -> int | None:
    """Return the id of a user, or None if the user does not exist."""
    if sys.platform == "win32":
        raise NotImplementedError

    try:
        return pwd.getpwnam(name).pw_uid
    except KeyError:
        return None


def home_of(name: str) -> str:
    """Return a user's home folder in /etc/passwd, or "" if the user does not exist."""
    if sys.platform == "win32":
        raise NotImplementedError

    try:
        return pwd.getpwnam(name).pw_dir
    except KeyError:
        return ""


def owner_of(path: Path) -> str:
    """Return the user that owns a file, or "" if the file or the user does not exist."""
    if sys.platform == "win32":
        raise NotImplementedError

    try:
        return path.owner()
    except FileNotFoundError, KeyError:
        return ""


def ensure_user(name: str, comment: str, home: str | Path) -> None:
    """Create a system user with its own group and no login, unless it exists.

    Raises:
        Rejected: The user exists with another comment, so it serves another purpose. The node's
            user may have any comment, because an admin may have created it.
    """
    if sys.platform == "win32":
        raise NotImplementedError

    try:
        user = pwd.getpwnam(name)
    except KeyError:
        shell = shutil.which("nologin", path=ENVIRONMENT["PATH"]) or "/bin/false"
        options = "--comment", comment, "--home-dir", home, "--shell", shell
        # useradd refuses an existing group of that name, which could have any rights.
        run("useradd", "--system", "--user-group", "--no-create-home", *options, "--", name)
        return

    has_other_purpose = user.pw_gecos != comment and name != NODE_USER
    if user.pw_uid == 0 or has_other_purpose:
        raise Rejected(
            f"The user {name!r} already exists for another purpose. Remove that user, or choose "
            "another name."
        )


def installed_files() -> list[Path]:
    """Return a file of each part of the installation that a unit's user needs to run Waypost."""
    return [Path(file) for file in (sys.executable, os.__file__, msgspec.__file__, __file__)]


def private_installation(path: Path, closed: Path) -> Rejected:
    """Return the error for one of the ``installed_files`` that lies behind a closed folder."""
    return Rejected(
        f"Waypost's units have their own users, which cannot use {path}, because {closed} is "
        "closed to them. After 'umask 022', install Python 3.15 in /opt/python3.15, and Waypost "
        "on it in /opt/waypost. The commands are in docs/install.md."
    )


def unreachable_part(path: Path, has_group_of: PurePath | None = None) -> Path | None:
    """Return the first part of a path that a user without groups cannot use, or None.

    Such a user must be able to enter each directory, also on the way to the target of a symlink,
    and to read the last part. A missing part is unreachable. Access control lists are ignored.

    The user can enter the folders directly inside ``has_group_of``, through their groups.
    """
    here = Path("/")
    parts: list[str] = list(path.absolute().parts)
    links = 0

    while parts:
        step: Path = Path(os.path.normpath(here / parts.pop(0)))  # ``here`` contains no symlink.
        try:
            mode = step.lstat().st_mode
        except OSError:
            return step

        if stat.S_ISLNK(mode):
            links += 1
            if links > _LINKS_MAX:
                return step
            parts = [*step.readlink().parts, *parts]  # Continue with the link's target.
        elif stat.S_ISDIR(mode) and not mode & stat.S_IXOTH and here != has_group_of:
            return step
        else:
            here = step

    return None if here.stat().st_mode & stat.S_IROTH else here


def journal_lines(unit: str, count: int) -> list[str]:
    """Return the last lines that the processes of a unit's latest invocation have logged."""
    name = unit if unit.endswith(".service") else f"{unit}.service"
    run("journalctl", "--sync", check=False)

    # An invocation is one start of a unit. Filtering by its id would not work, because the lines of
    # a short-lived process have none, and systemd forgets the id of an unloaded unit. Instead,
    # read the unit's lines and the messages of systemd (process 1) about it, newest first, and stop
    # at the second id.
    options = "--quiet", "--all", "--reverse", "--output=json", f"--lines={count + _NOTICES_MAX}"
    matches = f"_SYSTEMD_UNIT={name}", "+", "_PID=1", f"UNIT={name}"  # "+" means "or".
    newest_first = _journalctl(*options, *matches)

    lines = list[str]()
    invocations = set[str]()
    for text in newest_first:
        entry = json.loads(text)
        is_own = entry.get("_SYSTEMD_UNIT") == name
        invocation_field = "_SYSTEMD_INVOCATION_ID" if is_own else "INVOCATION_ID"
        invocation = entry.get(invocation_field)
        if invocation:
            invocations.add(invocation)

        if len(invocations) > 1:
            break
        if is_own:
            lines.append(message_text(entry.get("MESSAGE")))
    return list(reversed(lines[:count]))


def logged_ending(unit: str, since_s: float) -> str:
    """Return a unit's latest failure since a Unix time, such as "exited with code 1", or "".

    A restart resets the unit's properties, so only systemd's own messages still have the failure.
    """
    run("journalctl", "--sync", check=False)
    options = "--quiet", "--reverse", "--output=json", f"--lines={_NOTICES_MAX}"
    matches = f"--since=@{int(since_s)}", "_PID=1", f"UNIT={unit}"
    newest_first = _journalctl(*options, *matches)

    for text in newest_first:
        entry = json.loads(text)
        if entry.get("UNIT_RESULT") == "oom-kill":
            return "ran out of memory"
        status = entry.get("EXIT_STATUS")
        if status:
            has_exited = entry.get("EXIT_CODE") == "exited"
            how = "exited with code" if has_exited else "was killed by signal"
            return with_memory_kill(f"{how} {status}", entry.get("INVOCATION_ID", ""))
    return ""


def with_memory_kill(ending: str, invocation: str) -> str:
    """Add to a unit's ending that Linux has killed one of its processes for lack of memory, if so.

    Under ``OOMPolicy=continue``, the unit's result does not show that. ``invocation`` is the id of
    the unit's start, or "" if it is unknown.
    """
    if not invocation:
        return ending

    run("journalctl", "--sync", check=False)
    matches = "_PID=1", f"MESSAGE_ID={_OUT_OF_MEMORY}", f"INVOCATION_ID={invocation}"
    if not _journalctl("--quiet", "--output=json", "--lines=1", *matches):
        return ending
    if ending in KILL_ENDINGS:
        return "ran out of memory"
    return f"{ending} after one of its processes ran out of memory"


def _journalctl(*arguments: str) -> list[str]:
    """Return the complete lines of journalctl's output."""
    output = run("journalctl", *arguments, check=False).stdout
    return output.split("\n")[:-1]


def message_text(message: Any) -> str:
    """Decode a message, which the journal exports as numbers if it has control characters."""
    with contextlib.suppress(TypeError):
        return bytes(message).decode(errors="replace")
    return str(message or "")
