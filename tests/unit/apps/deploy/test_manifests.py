"""Tests for the way in which ``waypost deploy`` notices that a folder's files have changed."""

import hashlib
import os
import shutil
import sys
import time
import zlib
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import is_rollback, started
from tests.unit.apps.deploy.tables import database, job, timer
from waypost._apps.deploy import manifests, systemd_host
from waypost._apps.deploy.manifests import Comparison, Manifests
from waypost.errors import Rejected

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="The machines run Linux.")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a release folder that has no manifest yet."""
    folder = tmp_path / "r1"
    _write(folder / "services.toml", "old")
    _write(folder / "app/main.py", "old")
    return folder


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Count the files that are read."""
    read_blocks = Mock(wraps=manifests.read_blocks)
    monkeypatch.setattr(manifests, "read_blocks", read_blocks)
    return read_blocks


def test_changed_folder_is_refused_and_a_file_is_named(fleet: Fleet) -> None:
    file = _install_with_code(fleet, timer("report"))
    file.write_text("pulled")

    with pytest.raises(Rejected, match=r"m1: .*/srv/r1/app\.py has changed.*add --anyway\."):
        fleet.deploy("r1")

    assert fleet.m1.operations == []


@pytest.mark.slow
def test_rollback_to_a_changed_folder_needs_the_option(fleet: Fleet) -> None:
    file = _install_with_code(fleet, timer("report"))
    fleet.install("r2", timer("report"))
    file.unlink()

    with pytest.raises(Rejected, match=r"app\.py has changed"):
        fleet.deploy("r1")

    assert fleet.deploy("r1", anyway=True)
    assert is_rollback(fleet)


@pytest.mark.slow
def test_changed_folder_restarts_its_programs_but_repeats_no_job(fleet: Fleet) -> None:
    file = _install_with_code(fleet, job("migrate") + timer("report") + database())
    file.write_text("pulled")

    assert fleet.deploy("r1", anyway=True)

    assert started(fleet) == ["db", "report"]
    assert fleet.output[1].startswith("Warning: The files have changed since migrate succeeded")


def test_changed_folder_needs_the_option_only_once(fleet: Fleet) -> None:
    file = _install_with_code(fleet, timer("report"))
    file.write_text("pulled")
    assert fleet.deploy("r1", anyway=True)

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]


def test_failed_folder_may_change(fleet: Fleet) -> None:
    folder = fleet.release("r1", job("migrate"), migrate="crash")
    (folder / "app.py").write_text("faulty")
    assert not fleet.deploy("r1")
    (folder / "app.py").write_text("corrected")
    fleet.modes.clear()

    assert fleet.deploy("r1")

    assert started(fleet) == ["migrate"]


def test_added_file_restarts_nothing(fleet: Fleet) -> None:
    file = _install_with_code(fleet, timer("report"))
    file.with_name("notes.txt").touch()

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]


@pytest.mark.parametrize(
    ("path", "counts"),
    [
        ("app/main.py", True),
        ("app/services.toml", True),
        (".envrc", True),
        ("services.toml", False),
        (".env", False),
        ("app/.env.local", False),
        ("app/__pycache__/main.pyc", False),
        (".git/index", False),
    ],
)
def test_only_the_code_of_a_release_counts(folder: Path, path: str, counts: bool) -> None:
    _write(folder / path, "old")
    _manifests(folder).store(folder, 3)

    _write(folder / path, "new")

    assert _manifests(folder).compare(folder) == Comparison(3, path if counts else "")


def test_times_do_not_count(folder: Path) -> None:
    _manifests(folder).store(folder, 0)

    os.utime(folder / "app/main.py", (1, 1))

    assert _manifests(folder).compare(folder) == Comparison(0)


def test_link_counts_but_its_target_does_not(folder: Path) -> None:
    _write(folder.parent / "uploads/photo", "old")
    (folder / "uploads").symlink_to("../uploads")
    _manifests(folder).store(folder, 0)

    _write(folder.parent / "uploads/photo", "new")
    assert _manifests(folder).holds_release(folder, 0)

    (folder / "uploads").unlink()
    (folder / "uploads").symlink_to("../other")
    assert not _manifests(folder).holds_release(folder, 0)


def test_pipe_is_no_part_of_a_release(folder: Path) -> None:
    assert sys.platform != "win32"
    _manifests(folder).store(folder, 0)

    os.mkfifo(folder / "pipe")

    assert _manifests(folder).compare(folder) == Comparison(0)


@pytest.mark.parametrize(("age_s", "count"), [(1, 2), (2, 1)])
def test_file_is_read_again_only_if_its_times_were_too_recent(
    folder: Path, monkeypatch: pytest.MonkeyPatch, reads: Mock, age_s: int, count: int
) -> None:
    _set_age(monkeypatch, folder / "app/main.py", age_s)
    _manifests(folder).store(folder, 0)

    assert _manifests(folder).holds_release(folder, 0)

    assert reads.call_count == count


def test_later_deploy_saves_the_times_that_have_settled(
    folder: Path, monkeypatch: pytest.MonkeyPatch, reads: Mock
) -> None:
    for age_s in 0, 60:
        _set_age(monkeypatch, folder / "app/main.py", age_s)
        _manifests(folder).store(folder, 0)

    assert _manifests(folder).holds_release(folder, 0)

    assert reads.call_count == 2


def test_file_with_new_times_is_read_again(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = folder / "app/main.py"
    os.utime(file, (1, 1))
    _set_age(monkeypatch, file, 60)
    _manifests(folder).store(folder, 0)

    file.write_text("new")

    assert not _manifests(folder).holds_release(folder, 0)


@pytest.mark.parametrize(
    ("is_deleted", "later_count", "is_kept"),
    [(False, 10, True), (True, 9, True), (True, 10, False)],
)
def test_manifest_of_a_deleted_folder_lasts_for_ten_releases(
    folder: Path, is_deleted: bool, later_count: int, is_kept: bool
) -> None:
    _manifests(folder).store(folder, 0)
    if is_deleted:
        (folder / "services.toml").unlink()
    later = [folder.with_name(f"later{number}") for number in range(later_count)]

    _manifests(folder).prune([folder, *later])

    assert (_manifests(folder).compare(folder) is not None) == is_kept


def test_unchanged_manifest_is_not_written_again(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _set_age(monkeypatch, folder / "app/main.py", 60)
    _manifests(folder).store(folder, 0)
    write_file = Mock()
    monkeypatch.setattr(systemd_host, "write_file", write_file)

    _manifests(folder).store(folder, 0)

    write_file.assert_not_called()


def test_manifest_of_an_earlier_build_opens(folder: Path) -> None:
    (folder / "link").symlink_to("./app/")
    files = {
        b"app/main.py": [hashlib.sha256(b"old").digest()[:8], [3, 1, 1]],
        b"link": [hashlib.sha256(b"link to app").digest()[:8], None],
    }
    file = folder.parent / "manifests" / hashlib.sha256(bytes(folder)).hexdigest()
    file.parent.mkdir()
    file.write_bytes(zlib.compress(msgspec.msgpack.encode({"revision": 2, "files": files})))

    assert _manifests(folder).compare(folder) == Comparison(2)


def test_file_behind_a_new_link_counts_as_deleted(folder: Path, reads: Mock) -> None:
    _manifests(folder).store(folder, 0)
    (folder / "app").rename(folder.parent / "outside")
    (folder / "app").symlink_to("../outside")
    reads.reset_mock()

    assert _manifests(folder).compare(folder) == Comparison(0, "app/main.py", has_added_files=True)
    reads.assert_not_called()


@pytest.mark.parametrize("has_manifest", [False, True])
@pytest.mark.parametrize(
    ("directory", "path", "counts"),
    [
        ("app", "app/main.py", True),
        ("./app/", "app/migrations/2.py", True),
        (".", "other.py", True),
        ("", "other.py", True),
        ("app/migrations", "app/migrations/2.py", True),
        ("app/migrations", "app/main.py", False),
        ("app", "application/main.py", False),
        ("app", "app/.venv/lib.py", False),
        (".", "node_modules/lib.js", False),
        ("app", "app/__pycache__/main.pyc", False),
    ],
)
def test_change_below_a_directory_is_named(
    folder: Path, directory: str, path: str, counts: bool, has_manifest: bool
) -> None:
    new = shutil.copytree(folder, folder.with_name("r2"))
    _write(new / path, "new")
    _manifests(folder).store(folder, 0)
    if has_manifest:
        _manifests(folder).store(new, 0)

    assert _manifests(folder).changed_below(folder, new, directory) == (path if counts else "")


def test_deleted_file_is_a_change_below_its_directory(folder: Path) -> None:
    new = shutil.copytree(folder, folder.with_name("r2"))
    (new / "app/main.py").unlink()
    assert _manifests(folder).changed_below(folder, new, "app") == ""  # Nothing is known yet.

    _manifests(folder).store(folder, 0)

    assert _manifests(folder).changed_below(folder, new, "app") == "app/main.py"


def _install_with_code(fleet: Fleet, text: str) -> Path:
    """Deploy r1 with a file of code, and return that file."""
    file = fleet.release("r1", text) / "app.py"
    file.write_text("old")
    assert fleet.deploy("r1")
    return file


def _manifests(folder: Path) -> Manifests:
    """Return the manifests as a new deploy sees them."""
    return Manifests(folder.parent / "manifests")


def _set_age(monkeypatch: pytest.MonkeyPatch, file: Path, age_s: int) -> None:
    now_ns = file.stat().st_ctime_ns + age_s * 10**9
    clock = SimpleNamespace(time_ns=lambda: now_ns, monotonic=time.monotonic)
    monkeypatch.setattr(manifests, "time", clock)


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
