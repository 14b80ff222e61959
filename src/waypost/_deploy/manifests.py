"""Remembers the contents of a release folder, so that a later deploy can tell if they have changed.

A manifest has the hash of each file. It also has the file's *stamp*, which is its size and times.
A file is read again only if its stamp differs. No link is followed, so root reads nothing outside
the folder.

A folder's *revision* is a number that grows whenever a deploy finds its files changed.
"""

import hashlib
import os
import stat
import time
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from waypost._application.files import DEFAULT_FILE
from waypost._application.variables import ENV_FILE
from waypost._consensus.storage.files import create_directory
from waypost._deploy import systemd_host
from waypost._os.terminal import visible, warn

_IGNORED_NAMES: Final = "__pycache__", ".git", ENV_FILE
"""Python and Git write there by themselves, and a team changes its secrets in place."""
_DIGEST_BYTES: Final = 8
"""Enough to notice an accident. Anyone who can write to the folder can deploy it anyway."""
_SETTLED_NS: Final = 2_000_000_000
"""The age from which a file's times are trusted. File systems round them by up to this much."""
_DELETED_FOLDERS_MAX: Final = 10
"""How many of the latest releases keep a manifest after their deletion, in case they return."""
_PROGRESS_S: Final = 10.0
"""The longest time without a line, after which a pipeline's log would look stuck."""


class _File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    digest: bytes
    stamp: tuple[int, int, int] | None
    """The size, modification time and change time, or None if the file had only just changed."""


class _Manifest(msgspec.Struct, frozen=True):
    revision: int
    """The folder's revision, which grows when a deploy finds its files changed."""
    files: dict[bytes, _File]
    """The files by their relative paths."""
    intact_since: int = 0
    """The earliest revision whose files are all among these, with the same contents.

    If revision 2 has changed a file, and revision 3 has only added one, this is 2.
    """


class Comparison(msgspec.Struct, frozen=True):
    """How a folder differs from its manifest."""

    revision: int
    changed_file: str = ""
    """A file that has other contents or is gone, or ""."""
    has_added_files: bool = False


class _Scan(NamedTuple):
    manifest: _Manifest
    comparison: Comparison


class Manifests:
    """The manifests of one application's folders on this machine."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._scans = dict[Path, _Scan]()
        """The result for each folder that was read, so that a deploy compares it only once."""

    def compare(self, folder: Path) -> Comparison | None:
        """Compare a folder with its manifest, or return None if it has none.

        Nothing is written to disk, but a comparison is kept in ``_scans``.
        """
        if folder not in self._scans:
            stored = self._read(folder)
            if stored is None:
                return None
            self._scans[folder] = _compared(folder, stored)

        return self._scans[folder].comparison

    def holds_release(self, folder: Path, revision: int) -> bool:
        """Return False if any file of a folder's revision has been deleted or changed here."""
        if _is_deleted(folder):
            return False

        comparison = self.compare(folder)
        if comparison is None:
            return True

        manifest = self._scans[folder].manifest
        return not comparison.changed_file and revision >= manifest.intact_since

    def store(self, folder: Path, revision: int) -> None:
        """Give a folder a manifest of ``revision`` if needed, and save all manifests read so far.

        The other manifests are saved too, because comparing them has updated their stamps.
        """
        comparison = self.compare(folder)
        if comparison is None or comparison.revision != revision:
            # If files were only added, the folder still holds its earlier revisions.
            is_intact = comparison is not None and not comparison.changed_file
            intact_since = self._scans[folder].manifest.intact_since if is_intact else revision

            files = _read_files(folder, list(_paths_in(folder)), known={})
            manifest = _Manifest(revision, files, intact_since)
            self._scans[folder] = _Scan(manifest, Comparison(revision))

        create_directory(self._directory)
        for scanned, scan in self._scans.items():
            encoded = zlib.compress(msgspec.msgpack.encode(scan.manifest))
            systemd_host.write_file(self._file_of(scanned), encoded, 0o600)

    def prune(self, folders: Sequence[Path]) -> None:
        """Delete the manifests that no deploy can need. ``folders`` ends with the latest."""
        needed = [folder for folder in folders if not _is_deleted(folder)]
        needed += folders[-_DELETED_FOLDERS_MAX:]

        needed_files = {self._file_of(folder) for folder in needed}
        for file in set(self._directory.iterdir()) - needed_files:
            file.unlink()

    def _read(self, folder: Path) -> _Manifest | None:
        file = self._file_of(folder)
        if not file.exists():
            return None
        return msgspec.msgpack.decode(zlib.decompress(file.read_bytes()), type=_Manifest)

    def _file_of(self, folder: Path) -> Path:
        return self._directory / hashlib.sha256(os.fsencode(folder)).hexdigest()


def _is_deleted(folder: Path) -> bool:
    # An empty file also counts. When a unit starts, systemd creates a deleted folder again, with
    # empty files as mount points.
    file = folder / DEFAULT_FILE
    return not file.is_file() or file.stat().st_size == 0


def _compared(folder: Path, stored: _Manifest) -> _Scan:
    """Compare a folder with a manifest. The new manifest differs only in the files' times."""
    paths = set(_paths_in(folder))
    remaining = [path for path in stored.files if path in paths]
    current = _read_files(folder, remaining, stored.files)

    files = dict(stored.files)
    changed = list[bytes]()
    for path, file in stored.files.items():
        if path in current and current[path].digest == file.digest:
            files[path] = current[path]
        else:
            changed.append(path)

    changed_file = visible(os.fsdecode(min(changed, default=b"")))
    added = paths - stored.files.keys()
    comparison = Comparison(stored.revision, changed_file, has_added_files=bool(added))
    return _Scan(_Manifest(stored.revision, files, stored.intact_since), comparison)


def _paths_in(folder: Path) -> Iterator[bytes]:
    """Yield the relative paths of the files and links that belong to a release."""
    waiting = [""]
    while waiting:
        prefix = waiting.pop()
        with os.scandir(folder / prefix) as entries:
            for entry in entries:
                path = prefix + entry.name
                is_env_file = entry.name.startswith(f"{ENV_FILE}.")
                if entry.name in _IGNORED_NAMES or is_env_file or path == DEFAULT_FILE:
                    continue

                if entry.is_dir(follow_symlinks=False):
                    waiting.append(f"{path}/")
                elif entry.is_symlink() or entry.is_file():
                    yield os.fsencode(path)


def _read_files(
    folder: Path, paths: Sequence[bytes], known: dict[bytes, _File]
) -> dict[bytes, _File]:
    files = dict[bytes, _File]()
    shown_s = time.monotonic()

    for path in paths:
        files[path] = _read_file(folder / os.fsdecode(path), known.get(path))
        if time.monotonic() >= shown_s + _PROGRESS_S:
            shown_s = time.monotonic()
            warn(f"Read {len(files):,} of the {len(paths):,} files in {folder}.")
    return files


def _read_file(path: Path, known: _File | None) -> _File:
    """Hash a file, or return its ``known`` entry if the stamp is still the same."""
    status = path.lstat()
    stamp = status.st_size, status.st_mtime_ns, status.st_ctime_ns
    if known is not None and known.stamp == stamp:
        return known

    # A second change within the same tick of the file system's clock would keep the times. A file
    # that has only just changed therefore gets no stamp, and is read again next time.
    is_settled = time.time_ns() - status.st_ctime_ns >= _SETTLED_NS

    if stat.S_ISLNK(status.st_mode):
        digest = hashlib.sha256(b"link to " + os.fsencode(path.readlink()))
    else:
        # Somebody may have replaced the file with a link or a pipe since it was listed.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        with os.fdopen(descriptor, "rb") as file:
            digest = hashlib.file_digest(file, "sha256")
    return _File(digest.digest()[:_DIGEST_BYTES], stamp if is_settled else None)
