"""Tests for the operations with which root installs users, files and units."""

import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.systemctl import UnitState
from waypost.errors import Rejected

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has systemd.")


class _Commands:
    """Records system commands instead of running them."""

    def __init__(self) -> None:
        self.lines = list[str]()
        self.output = ""
        self.exit_code = 0

    def run(self, words: tuple[str | Path, ...], **_: Any) -> subprocess.CompletedProcess[str]:
        self.lines.append(" ".join(map(str, words)))
        return subprocess.CompletedProcess(words, self.exit_code, self.output, "")


@pytest.fixture
def commands(monkeypatch: pytest.MonkeyPatch) -> _Commands:
    commands = _Commands()
    monkeypatch.setattr(subprocess, "run", commands.run)
    return commands


@pytest.fixture
def accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the machine's users and groups."""
    users = {
        "root": SimpleNamespace(pw_uid=0, pw_gecos="A program"),
        "shop": SimpleNamespace(pw_uid=900, pw_gecos="A program"),
        "ann": SimpleNamespace(pw_uid=1000, pw_gecos="Ann"),
        "waypost": SimpleNamespace(pw_uid=901, pw_gecos="Created by an admin"),
    }
    groups = {"staff": SimpleNamespace(gr_gid=54321)}
    monkeypatch.setattr("pwd.getpwnam", users.__getitem__)
    monkeypatch.setattr("grp.getgrnam", groups.__getitem__)


@pytest.fixture
def public() -> Iterator[Path]:
    """Return a folder that every user can read."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


def _require_systemd(platform: str = "linux", *, is_booted: bool = True, user_id: int = 0) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        patch.setattr(Path, "is_dir", lambda path: is_booted and str(path) == "/run/systemd/system")
        patch.setattr(os, "geteuid", lambda: user_id)
        systemd_host.require_systemd()


def test_root_with_a_recent_systemd_is_accepted(commands: _Commands) -> None:
    commands.output = "systemd 247 (247.3-7)"

    _require_systemd()

    assert commands.lines == ["systemctl --version"]


@pytest.mark.parametrize(
    ("machine", "version", "message"),
    [
        ({"platform": "darwin"}, "systemd 252", "does not run systemd"),
        ({"is_booted": False}, "systemd 252", "does not run systemd"),
        ({"user_id": 1000}, "systemd 252", "Only root"),
        ({}, "systemd 246 (246.1)", "has systemd 246. Upgrade it to 247"),
        ({}, "systemd", "has systemd of an unknown version"),
    ],
)
def test_unsuitable_machine_is_refused(
    commands: _Commands, machine: dict[str, Any], version: str, message: str
) -> None:
    commands.output = version

    with pytest.raises(Rejected, match=message):
        _require_systemd(**machine)


def test_command_gets_a_fixed_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", os.devnull)
    monkeypatch.setenv("SECRET", "x")

    variables = systemd_host.run("env").stdout.split()

    assert sorted(variables) == ["LC_ALL=C.UTF-8", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
    assert systemd_host.run("pwd").stdout == "/\n"


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (r"echo out; printf 'two\n lines\n' >&2; exit 1", "two lines"),
        ("echo out; exit 1", "out"),
        ("exit 3", "exit code 3"),
    ],
)
def test_failed_command_is_reported_with_its_reason(script: str, reason: str) -> None:
    with pytest.raises(Rejected) as raised:
        systemd_host.run("sh", "-c", script)

    assert f"'sh -c {script}' has failed ({reason})." in raised.value.message


def test_unchecked_command_returns_its_exit_code_and_any_output() -> None:
    done = systemd_host.run("sh", "-c", r"printf '\377'; exit 3", check=False)

    assert (done.returncode, done.stdout) == (3, "\N{REPLACEMENT CHARACTER}")


def test_missing_command_is_named() -> None:
    with pytest.raises(Rejected, match=r"Cannot run no-such-command \(No such file"):
        systemd_host.run("no-such-command", "--help", check=False)


def test_file_is_replaced_only_if_it_differs(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.symlink_to(tmp_path / "elsewhere")

    assert systemd_host.write_file(file, "a")
    assert systemd_host.write_file(file, "a", 0o644) is False
    assert systemd_host.write_file(file, "b\udcff")
    assert systemd_host.write_file(file, "b\udcff", 0o600)

    assert (file.read_bytes(), file.lstat().st_mode) == (b"b\xff", stat.S_IFREG | 0o600)
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.usefixtures("accounts")
def test_file_is_replaced_if_its_group_differs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    systemd_host.write_file(file, "a")
    owners = list[tuple[int, int]]()
    monkeypatch.setattr(os, "fchown", lambda _, user, group: owners.append((user, group)))

    assert systemd_host.write_file(file, "a", group="staff")
    assert owners == [(file.stat().st_uid, 54321)]


def test_file_is_synced_before_its_rename_and_the_folder_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    synced = list[tuple[str, bool]]()
    descriptors = list[Path]()

    def record(descriptor: int) -> None:
        opened = Path(f"/proc/self/fd/{descriptor}")
        descriptors.append(opened)
        synced.append(
            ("folder" if opened.samefile(tmp_path) else opened.read_text(), file.exists())
        )

    monkeypatch.setattr(os, "fsync", record)

    systemd_host.write_file(file, "text")

    assert synced == [("text", False), ("folder", True)]
    assert not any(opened.exists() for opened in descriptors)


def test_failed_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    folder.mkdir()

    with pytest.raises(IsADirectoryError):
        systemd_host.write_file(folder, "a")

    assert list(tmp_path.iterdir()) == [folder]


@pytest.mark.usefixtures("accounts")
@pytest.mark.parametrize(("name", "comment"), [("ann", "Ann"), ("staff", ""), ("new", None)])
def test_comment_shows_whether_a_name_is_taken(name: str, comment: str | None) -> None:
    assert systemd_host.comment_of(name) == comment


@pytest.mark.usefixtures("accounts")
@pytest.mark.parametrize(
    ("nologin", "shell"), [("/sbin/nologin", "/sbin/nologin"), (None, "/bin/false")]
)
def test_missing_user_is_created_without_a_login(
    commands: _Commands, monkeypatch: pytest.MonkeyPatch, nologin: str | None, shell: str
) -> None:
    monkeypatch.setattr(shutil, "which", lambda *_, **__: nologin)

    systemd_host.ensure_user("new", "A program", "/var/lib/new")

    [line] = commands.lines
    assert line == (
        "useradd --system --user-group --no-create-home --comment A program "
        f"--home-dir /var/lib/new --shell {shell} -- new"
    )


@pytest.mark.usefixtures("accounts")
@pytest.mark.parametrize("name", ["shop", "waypost"])
def test_existing_user_is_kept(commands: _Commands, name: str) -> None:
    systemd_host.ensure_user(name, "A program", "/")

    assert not commands.lines


@pytest.mark.usefixtures("accounts", "commands")
@pytest.mark.parametrize("name", ["root", "ann"])
def test_user_with_another_purpose_is_refused(name: str) -> None:
    with pytest.raises(Rejected, match="another purpose"):
        systemd_host.ensure_user(name, "A program", "/")


def test_unreachable_part_follows_every_symlink(public: Path) -> None:
    closed = public / "closed"
    closed.mkdir(0o700)
    file = public / "file"
    file.touch()
    file.chmod(0o644)
    for link, target in ("closed/out", file), ("via", "closed/out"), ("ok", "file"), ("o", "o"):
        (public / link).symlink_to(target)

    names = "ok", "via", "o", "missing/x", f"../{public.name}/file"
    parts = [systemd_host.unreachable_part(public / name) for name in names]
    assert parts == [None, closed, public / "o", public / "missing", None]

    file.chmod(0o640)
    assert systemd_host.unreachable_part(public / "ok") == file


def test_path_continues_after_a_symlink_to_a_folder(public: Path) -> None:
    (public / "link").symlink_to(public)

    assert systemd_host.unreachable_part(public / "link/missing") == public / "missing"


def test_path_may_have_as_many_symlinks_as_linux_follows(public: Path) -> None:
    (public / "link").symlink_to(".")

    assert systemd_host.unreachable_part(public / ("link/" * 40)) is None
    assert systemd_host.unreachable_part(public / ("link/" * 41)) == public / "link"


def _output(message: object, invocation: str | None = None) -> dict[str, object]:
    return {
        "_SYSTEMD_UNIT": "api.service",
        "_SYSTEMD_INVOCATION_ID": invocation,
        "MESSAGE": message,
    }


def _notice(invocation: str) -> dict[str, object]:
    return {"_SYSTEMD_UNIT": "init.scope", "INVOCATION_ID": invocation, "MESSAGE": "Started."}


def _journal(*entries: dict[str, object]) -> str:
    """Format entries as journalctl does, with the latest one first."""
    return "".join(f"{json.dumps(entry)}\n" for entry in reversed(entries))


@pytest.mark.parametrize("unit", ["api", "api.service"])
def test_journal_is_synced_and_then_read_even_if_that_fails(commands: _Commands, unit: str) -> None:
    commands.exit_code = 1

    assert systemd_host.journal_lines(unit, 5) == []

    sync, read = commands.lines
    assert sync == "journalctl --sync"
    assert read == (
        "journalctl --quiet --all --reverse --output=json --lines=25 "
        "_SYSTEMD_UNIT=api.service + _PID=1 UNIT=api.service"
    )


@pytest.mark.parametrize("earlier", [_notice("1"), _output("old", "1")])
def test_journal_lines_come_from_the_latest_invocation(
    commands: _Commands, earlier: dict[str, object]
) -> None:
    commands.output = _journal(
        _output("older"), earlier, _notice("2"), _output("a"), _output("b", "2"), _output("c")
    )

    assert systemd_host.journal_lines("api", 10) == ["a", "b", "c"]
    assert systemd_host.journal_lines("api", 2) == ["b", "c"]


def test_binary_and_missing_messages_become_text(commands: _Commands) -> None:
    commands.output = _journal(_output([97, 27, 255]), _output(None))

    assert systemd_host.journal_lines("api", 10) == ["a\x1b\N{REPLACEMENT CHARACTER}", ""]


@pytest.mark.parametrize(
    ("entry", "ending"),
    [
        ({"EXIT_CODE": "exited", "EXIT_STATUS": "3"}, "exited with code 3"),
        ({"EXIT_CODE": "dumped", "EXIT_STATUS": "11"}, "was killed by signal 11"),
        ({"UNIT_RESULT": "oom-kill"}, "ran out of memory"),
        ({"UNIT_RESULT": "exit-code"}, ""),
    ],
)
def test_journal_has_the_ending_before_a_restart(
    commands: _Commands, entry: dict[str, str], ending: str
) -> None:
    commands.output = f'{{"MESSAGE": "Started"}}\n{json.dumps(entry)}\n'

    assert systemd_host.logged_ending("shop-api@r1-1.service", 0) == ending


@pytest.mark.parametrize(
    ("code", "status", "is_logged", "ending"),
    [
        ("2", "9", True, "ran out of memory"),
        ("1", "137", True, "ran out of memory"),
        ("1", "3", True, "exited with code 3 after one of its processes ran out of memory"),
        ("2", "9", False, "was killed by signal 9"),
    ],
)
def test_only_the_journal_shows_a_kill_for_lack_of_memory(
    commands: _Commands, code: str, status: str, is_logged: bool, ending: str
) -> None:
    commands.output = "{}\n" if is_logged else ""
    properties = {"ExecMainCode": code, "ExecMainStatus": status, "InvocationID": "ab12"}

    assert UnitState({"Result": "signal", **properties}).ending == ending
    assert commands.lines[-1].endswith(
        "_PID=1 MESSAGE_ID=fe6faa94e7774663a0da52717891d8ef INVOCATION_ID=ab12"
    )


def test_kill_for_lack_of_memory_is_found_after_a_restart(commands: _Commands) -> None:
    commands.output = '{"EXIT_CODE": "killed", "EXIT_STATUS": "9", "INVOCATION_ID": "ab12"}\n'

    assert systemd_host.logged_ending("shop-api@r1-1.service", 0) == "ran out of memory"
