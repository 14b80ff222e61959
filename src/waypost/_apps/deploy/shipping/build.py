"""Runs the file's ``build`` in a new release folder, on one machine.

The folder belongs to the application's build user only while the build runs. That user works in a
transient unit with a program's restrictions, where only the folder and the cache are writable.
Those are two mounts, so Linux refuses a hard link between them, or to an earlier release.

The unit's shell reads the command and the variables from its input, so systemd never sees them.
"""

import codecs
import os
import re
import select
import shlex
import shutil
import stat
import subprocess
import sys
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Literal
lazy import pwd

import msgspec

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy import units
from waypost._apps.deploy.on_machine import neighbors
from waypost._apps.deploy.on_machine.search_paths import python_folder_of, search_path_of
from waypost._apps.deploy.on_machine.tool_settings import BUILD_SETUP, tool_variables
from waypost._apps.deploy.systemctl import UnitState, states_of, systemctl
from waypost._apps.file.files import DEFAULT_FILE
from waypost._apps.file.variables import ENV_FILE, env_file_name
from waypost.errors import Rejected

_POLL_S: Final = 0.3

# The most bytes of output that one poll reads. A faster writer waits, which bounds root's work.
_READ_MAX: Final = 2**20

_LINE_MAX: Final = 1000  # The maximum number of characters that are shown of a line.
_FIRST_LINES: Final = 5000

# The number of last lines that are shown of a flood of output, whose end usually has the error.
_LAST_LINES: Final = 200

# The minimum length of a masked value. A shorter one, such as "1", is no secret, and masking it
# would garble all output.
_SECRET_MIN: Final = 4

_URL_PASSWORD: Final = re.compile(r"://[^:/@\s]*:([^@\s]+)@")
# Matches what would steer the user's terminal.
_CONTROLS: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")

# How many bytes of a protected file are compared, which is more than a valid one has.
_COMPARED_MAX: Final = 2**24

_NOT_FOUND: Final = 127  # The shell's exit code for a missing command.
_SETTINGS: Final = (
    *units.RESTRICTIONS,
    "Type=exec",
    "RemainAfterExit=yes",  # Otherwise, a success would look like a unit that somebody has stopped.
    "KillSignal=SIGKILL",  # An unfinished release is deleted, so there is nothing to save.
    "StandardError=inherit",
    "CacheDirectoryMode=0700",
    "UMask=0022",
    "LimitNOFILE=65536",
    "LimitCORE=0",  # A core dump would contain the variables.
    # Through these, a user can ask systemd for processes outside the unit.
    "InaccessiblePaths=-/run/dbus -/run/user",
    # The running programs come first, for the processor, the disk and the memory.
    "Nice=10",
    "CPUWeight=20",
    "IOSchedulingPriority=7",
    "OOMScoreAdjust=500",
    "OOMPolicy=continue",
)
# Installers compile only libraries, and a program cannot save the bytecode of its own modules.
# A file that does not compile may be a template, so it fails no build.
_COMPILE: Final = r"""
for python in .venv/bin/python */.venv/bin/python; do
    [ -x "$python" ] || continue
    "./$python" -I -m compileall -qq -x '/(\.[^/]+|node_modules)/' "./${python%.venv/*}" </dev/null
done >/dev/null 2>&1
exit 0
"""

# A script that waits for the end of its input, and then ends the build. The input ends even if the
# deploy is killed.
_WATCHER: Final = (
    'read -r line; rm -rf -- "$1"; systemctl stop -- "$2"; systemctl reset-failed "$2"'
)


class BuildState(msgspec.Struct, frozen=True):
    state: Literal["running", "done", "failed"]
    lines: tuple[str, ...] = ()  # The output since the previous poll.
    why: str = ""  # For a failed build, whole sentences with the problem and the fix.


def ensure_builder(source: str) -> None:
    """Create the user and the group of an application's builds.

    Raises:
        Rejected: An account of that name serves another purpose.
    """
    builder = units.builder_of(source)
    host.ensure_user(builder, f"Waypost builds of {source}", str(units.cache_folder(builder)))


def end_leftover(root: Path, source: str) -> None:
    """Stop an application's build, if it has one, and wait until all its processes have ended."""
    unit = _unit_of(source)
    if states_of([unit])[unit].exists:
        systemctl("stop", [unit], check=False)
        systemctl("reset-failed", [unit], check=False)

    with suppress(FileNotFoundError):
        shutil.rmtree(_streams_folder(root, source))


def delete_cache(root: Path, source: str) -> None:
    host.delete_tree(_cache_of(root, source))


class Build:
    """One run of a build. After a failure or a stop, the caller must discard the folder."""

    def __init__(
        self,
        root: Path,
        source: str,
        folder: str,
        command: str,
        variables: Mapping[str, str],
        timeout_s: float,
    ) -> None:
        """Start a build.

        Args:
            root: "/", or the folder that stands for it in a test.
            source: The application, with its namespace.
            folder: The release folder, which must share no file with another one.
            command: The shell command as the file has it, with ``$$`` for a literal ``$``.
            variables: The variables that the command names. The output does not show their values.
            timeout_s: The time limit.

        Raises:
            Rejected: The build cannot start.
        """
        self._root = root
        self._source = source
        self._unit = _unit_of(source)
        self._cache = _cache_of(root, source)
        self._folder = Path(folder)
        self._search_path = search_path_of(self._folder, python_folder_of(root, source))
        self._timeout_s = timeout_s
        self._output = Output(variables.values())
        self._protected = _protected_files(self._folder, source)
        self._result: BuildState | None = None
        self._cleanup = ExitStack()

        has_python = any(self._folder.rglob("*.py"))
        try:
            self._pipe = self._start(_script(command, variables, has_python=has_python))
        except BaseException:
            self._cleanup.close()
            raise

    def poll(self) -> BuildState:
        """Wait a moment, and return the new output.

        The state is "done" once every process has ended, and the folder is root's again.
        """
        if self._result is not None:
            return self._result

        self._read(_POLL_S)
        state = self._unit_state()
        if state.main_pid:
            return BuildState("running", self._output.take())

        why = self._failure(state)
        end_leftover(self._root, self._source)
        self._read(0)
        self._cleanup.close()

        why = why or self._take_back()
        self._result = BuildState("failed" if why else "done", why=why)
        return msgspec.structs.replace(self._result, lines=self._output.finish())

    def stop(self) -> None:
        """End the build's processes, unless they have ended."""
        self._cleanup.close()
        if self._result is None:
            self._result = BuildState("failed", why="The build was stopped. Deploy again.")

    def _unit_state(self) -> UnitState:
        return states_of([self._unit])[self._unit]

    def _start(self, script: bytes) -> int:
        """Start the unit, and return the descriptor from which to read its output."""
        assert sys.platform != "win32"

        user = pwd.getpwnam(units.builder_of(self._source))
        home = str(units.cache_folder(user.pw_name))
        if user.pw_dir != home:  # Java and ssh ignore $HOME.
            host.run("usermod", "--home", home, "--", user.pw_name)
        _hand_over(_entries(self._folder), user.pw_uid, user.pw_gid)

        # The firewall's rules apply only to the users that have a claim.
        claim = units.claim_text(units.Mark(self._source, "build"), user.pw_name)
        self._cleanup.enter_context(neighbors.one_off_ports(self._root, self._unit, claim))

        streams = _streams_folder(self._root, self._source)
        self._cleanup.enter_context(
            subprocess.Popen(
                ["/bin/sh", "-c", _WATCHER, "sh", streams, self._unit],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=host.ENVIRONMENT,
                cwd="/",
                start_new_session=True,
            )
        )

        streams.mkdir(0o700)
        (streams / "input").write_bytes(script)
        os.mkfifo(streams / "output", 0o600)
        # Scripts write to /dev/stderr, which opens the pipe again. A socket would refuse that.
        os.chown(streams / "output", user.pw_uid, user.pw_gid)
        pipe = os.open(streams / "output", os.O_RDONLY | os.O_NONBLOCK)
        self._cleanup.callback(os.close, pipe)

        # A command that fails at once can fail the start. The next poll reports that.
        started = host.run(*self._start_command(streams), check=False)
        (streams / "input").unlink()
        if started.returncode and not self._unit_state().exists:
            reason = " ".join(started.stderr.split())
            raise Rejected(f"The build cannot start ({reason}). Fix that, and deploy again.")
        return pipe

    def _start_command(self, streams: Path) -> list[str]:
        builder = units.builder_of(self._source)
        tools = tool_variables("build", self._folder, self._cache)
        settings = (
            *_SETTINGS,
            f"User={builder}",
            f"WorkingDirectory={self._folder}",
            f"ReadWritePaths={self._folder}",
            f"CacheDirectory={builder}",
            f"RuntimeMaxSec={self._timeout_s:.3f}",
            f"StandardInput=file:{streams}/input",
            f"StandardOutput=file:{streams}/output",
            f"Environment=HOME={self._cache}",
            f"Environment=PATH={self._search_path}",
            *(f"Environment={name}={value}" for name, value in tools.items()),
        )
        return [
            "systemd-run",
            "--quiet",
            f"--unit={self._unit}",
            f"--description=The build of {self._source}",
            *(f"--property={setting}" for setting in settings),
            "/bin/sh",
        ]

    def _read(self, wait_s: float) -> None:
        """Collect output for some time, or until no process can write any more."""
        deadline_s = time.monotonic() + wait_s
        allowed = _READ_MAX
        while allowed:
            left_s = max(0, deadline_s - time.monotonic())
            if not select.select([self._pipe], [], [], left_s)[0]:
                return

            data = os.read(self._pipe, allowed)
            if not data:  # The build is about to end, or has redirected its output.
                time.sleep(left_s / 4)
                return
            self._output.add(data)
            allowed -= len(data)
            if wait_s and not left_s:
                return
        time.sleep(max(0, deadline_s - time.monotonic()))

    def _failure(self, state: UnitState) -> str:
        """Return why a build whose command has ended has failed, or "" if it has not."""
        if state.has_timed_out:
            return (
                f"The build did not end within {self._timeout_s:g} s. If it needs longer, raise "
                "'build_timeout' in services.toml."
            )
        if state.exit_code == 0:
            return ""
        if not state.exists:
            return "Somebody has stopped the build on the machine. Deploy again."
        if state.exit_code == _NOT_FOUND:
            return (
                f"The build exited with code {_NOT_FOUND}, so a command is missing. Install it on "
                "the machine for all users, for example in /usr/local/bin."
            )

        ending = state.ending
        if "out of memory" in ending:
            return f"The build {ending}. Add memory or swap, or build beforehand and use 'include'."
        return f"The build {ending}. Fix what its output shows, and deploy again."

    def _take_back(self) -> str:
        """Make the folder root's again. Return why it cannot be a release, or "" if it can."""
        if not self._unit_state().has_ended:
            return f"The build's processes do not end. See 'systemctl status {self._unit}'."

        try:
            seal(self._folder, self._cache)
            now = _protected_files(self._folder, self._source)
        except Rejected as error:
            return self._output.shown(error.message)
        except OSError as error:
            return f"The build has left a file that is unusable ({error.strerror}). Change 'build'."

        for name, before in self._protected.items():
            if now[name] != before:
                return (
                    f"The build has written {name}, which must stay as it was sent. Make the build "
                    "write another file."
                )
        return ""


class Output:
    """Turns a build's bytes into a bounded number of short, printable lines without secrets."""

    def __init__(self, values: Iterable[str]) -> None:
        self._secrets = set[str]()
        for value in values:
            text = os.fsencode(value).decode(errors="replace")
            parts = *re.split(r"[\r\n]", text), *_URL_PASSWORD.findall(text)
            cleaned = (_CONTROLS.sub("", part).strip() for part in parts)
            self._secrets.update(part for part in cleaned if len(part) >= _SECRET_MIN)

        self._longest = max(map(len, self._secrets), default=0)
        self._kept_max = 4 * _LINE_MAX + self._longest  # Colors take room, too.
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._unfinished = ""
        self._count = 0
        self._new = list[str]()
        self._last = deque[str](maxlen=_LAST_LINES)

    def add(self, data: bytes) -> None:
        *lines, rest = (self._unfinished + self._decoder.decode(data)).split("\n")
        self._unfinished = self._last_drawing(rest) + ("\r" if rest.endswith("\r") else "")

        room = max(0, _FIRST_LINES - self._count)
        self._new += (self.shown(line) for line in lines[:room])
        if self._count <= _FIRST_LINES < self._count + len(lines):
            self._new.append("(The output is long. Its last lines follow when the build ends.)")
        self._last += map(self._last_drawing, lines[room:][-_LAST_LINES:])
        self._count += len(lines)

    def take(self) -> tuple[str, ...]:
        """Return the lines that are new."""
        lines = tuple(self._new)
        self._new.clear()
        return lines

    def finish(self) -> tuple[str, ...]:
        """Return all remaining lines."""
        if self._unfinished:
            self.add(b"\n")

        omitted = self._count - _FIRST_LINES - len(self._last)
        if omitted > 0:
            self._new.append(f"({omitted:,} lines are left out.)")
        return *self.take(), *map(self.shown, self._last)

    def shown(self, line: str) -> str:
        """Return a line as the user sees it."""
        drawing = self._last_drawing(line)
        text = _CONTROLS.sub("", drawing)
        end = min(len(text), _LINE_MAX)
        if len(drawing) == self._kept_max:  # The cut may have gone through a secret.
            end = max(0, min(end, len(text) - self._longest))

        # Secrets can overlap, so find all before replacing any.
        characters = list(text)
        for secret in self._secrets:
            start = text.find(secret)
            while 0 <= start < end:
                characters[start : start + len(secret)] = "\0" * len(secret)
                start = text.find(secret, start + 1)

        masked = re.sub("\0+", "***", "".join(characters[:end]))
        return masked + ("..." if end < len(text) else "")

    def _last_drawing(self, line: str) -> str:
        """Return the start of what remains of a line that a progress bar has drawn many times."""
        return line.rstrip("\r").rpartition("\r")[2][: self._kept_max]


def seal(folder: Path, cache: Path) -> None:
    """Make a built folder this process's own, and read-only for all others.

    No process of the build may be running.

    Raises:
        Rejected: A file is also outside the folder, or a link leads into the cache.
    """
    assert sys.platform == "linux"
    entries = _entries(folder)
    _hand_over(entries, os.geteuid(), os.getegid())

    caches = cache, os.path.realpath(cache)
    for path, status in entries.items():
        if stat.S_ISLNK(status.st_mode):
            target = Path(path).parent / Path(path).readlink()
            steps = (
                os.path.normpath(target),
                os.path.realpath(target.parent),
                os.path.realpath(path),
            )
            if any(Path(step).is_relative_to(each) for step in steps for each in caches):
                raise Rejected(
                    f"The build has linked {os.path.relpath(path, folder)!r} to its cache, which "
                    "programs cannot read and later builds change. Make it copy the target into "
                    "the release, or install that on the machine for all users."
                )
        elif stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode):
            _remove_access_lists(path)
            is_executable = stat.S_ISDIR(status.st_mode) or status.st_mode & 0o111
            mode = 0o755 if is_executable else 0o644
            is_env_file = path.startswith(f"{folder}/{ENV_FILE}.") and Path(path).parent == folder
            if is_env_file and not is_executable and not status.st_mode & stat.S_IROTH:
                mode = 0o600  # Programs would otherwise see it as a framework's public settings.
            if stat.S_IMODE(status.st_mode) != mode:
                Path(path).chmod(mode)
        else:
            Path(path).unlink()


def _entries(folder: Path) -> dict[str, os.stat_result]:
    """Return a folder and everything below it, following no link."""
    entries = {str(folder): folder.lstat()}
    unread = [str(folder)]
    while unread:
        with os.scandir(unread.pop()) as children:
            for child in children:
                entries[child.path] = child.stat(follow_symlinks=False)
                if child.is_dir(follow_symlinks=False):
                    unread.append(child.path)
    return entries


def _hand_over(entries: Mapping[str, os.stat_result], user_id: int, group_id: int) -> None:
    """Change the owner of a folder's entries, unless one has a hard link outside the folder."""
    assert sys.platform != "win32"
    names = Counter(status.st_ino for status in entries.values())
    for path, status in entries.items():
        if not stat.S_ISDIR(status.st_mode) and status.st_nlink > names[status.st_ino]:
            raise Rejected(f"{path!r} has a hard link outside its release. Copy the file instead.")

    for path in entries:
        os.chown(path, user_id, group_id, follow_symlinks=False)


def _remove_access_lists(path: str) -> None:
    assert sys.platform == "linux"
    try:
        attributes = os.listxattr(path, follow_symlinks=False)
    except OSError:  # The file system has none. In any case, the mode limits a list's rights.
        return

    for name in attributes:
        if name.startswith("system.posix_acl_"):
            os.removexattr(path, name, follow_symlinks=False)


def _protected_files(folder: Path, source: str) -> dict[str, tuple[str, bytes | None]]:
    """Return where the files that root reads or mounts over lead, and what they contain."""
    _, _, namespace = source.partition(".")
    found = dict[str, tuple[str, bytes | None]]()
    for name in DEFAULT_FILE, ENV_FILE, env_file_name(namespace):
        target = Path(os.path.realpath(folder / name))
        contents = None if os.path.lexists(target) else b""  # A mount point starts empty.
        if target.is_relative_to(os.path.realpath(folder)) and target.is_file():
            with target.open("rb") as file:
                contents = file.read(_COMPARED_MAX)
        found[name] = str(target), contents
    return found


def _script(command: str, variables: Mapping[str, str], *, has_python: bool) -> bytes:
    """Return the input of the unit's shell. ``export`` is built in, so no process has arguments."""
    lines = [f"export {shlex.quote(f'{name}={value}')}" for name, value in variables.items()]
    shell = f"/bin/sh -ec -- {shlex.quote(command.replace('$$', '$'))} </dev/null"
    lines.append(f"{shell} || exit\n{_COMPILE}" if has_python else f"exec {shell}\n")
    return os.fsencode(BUILD_SETUP + "\n".join(lines))


def _unit_of(source: str) -> str:
    return f"{units.builder_of(source)}@build.service"


def _cache_of(root: Path, source: str) -> Path:
    return root / units.cache_folder(units.builder_of(source)).relative_to("/")


def _streams_folder(root: Path, source: str) -> Path:
    return root / "run" / f"waypost-build-{source}"
