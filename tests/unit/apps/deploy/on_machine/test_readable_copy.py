"""Tests for the copy with which a volume or a temporary path begins."""

import os
import struct
import sys
from pathlib import Path

import pytest

from waypost._apps.deploy.on_machine.readable_copy import Reader, copy_readable

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="A deploy needs Linux.")

STRANGER = Reader(60_001, {60_001})


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """Return a release whose folder ``app/storage`` has public and private entries."""
    release = tmp_path / "release"
    storage = release / "app/storage"
    for folder in "closed", "listed":
        (storage / folder).mkdir(parents=True)
    for name in "public", "group", "closed/key", "listed/key", "../../.env":
        (storage / name).write_text(name)
        (storage / name).chmod(0o644)
    for folder in release, storage.parent, storage:
        folder.chmod(0o755)

    (storage / "closed").chmod(0o700)
    (storage / "listed").chmod(0o744)
    (storage / "group").chmod(0o640)
    (release / ".env").chmod(0o600)
    (storage / "hard").hardlink_to(release / ".env")
    (storage / "soft").symlink_to(release / ".env")
    os.mkfifo(storage / "pipe")
    return release


def copy(release: Path, reader: Reader) -> tuple[set[str], set[str]]:
    """Return the regular files of the copy, and the entries that are left out."""
    target = release.with_name("copy")
    target.mkdir()
    left_out = copy_readable(release, "app/storage", reader, target)
    assert left_out == copy_readable(release, "app/storage", reader, None)

    files = [file for file in target.rglob("*") if file.is_file() and not file.is_symlink()]
    names = {str(file.relative_to(target)) for file in files}
    return names, {path.removeprefix("app/storage/") for path in left_out}


def test_stranger_gets_only_public_files(release: Path) -> None:
    assert copy(release, STRANGER) == ({"public"}, {"closed/", "listed/", "group", "hard", "pipe"})
    assert (release.with_name("copy") / "soft").is_symlink()
    assert (release.with_name("copy") / "closed").is_dir()


def test_member_of_the_group_gets_its_files(release: Path) -> None:
    files, _ = copy(release, Reader(60_001, {release.stat().st_gid}))

    assert files == {"public", "group"}


def test_owner_gets_every_regular_file(release: Path) -> None:
    _, left_out = copy(release, Reader(release.stat().st_uid, ()))

    assert left_out == {"pipe"}


def test_closed_parent_protects_the_whole_path(release: Path) -> None:
    (release / "app").chmod(0o750)

    assert copy(release, STRANGER) == (set(), {""})


def test_access_control_list_grants_and_denies(release: Path) -> None:
    for name, of_stranger, of_others in ("public", 0, 4), ("group", 4, 0):
        entries = (1, 6, -1), (2, of_stranger, 60_001), (4, 4, -1), (16, 4, -1), (32, of_others, -1)
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
        os.setxattr(release / "app/storage" / name, "system.posix_acl_access", acl)

    files, _ = copy(release, STRANGER)

    assert files == {"group"}
