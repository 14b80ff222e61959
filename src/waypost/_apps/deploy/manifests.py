"""Remembers the contents of a release folder, so that a later deploy can tell if they have changed.

The folder's manifest lists the hash of each file, with the file's size and times as a stamp. A file
is read again only if those differ. No link is followed, so root reads nothing outside the folder.

The manifest of a shipped release lists only the files that were sent, so the output of its build
does not count. Its stamps lack the change time, which each hard link from a later release alters.
"""

import hashlib
import os
import posixpath
import re
import stat
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._apps.deploy import systemd_host
from waypost._apps.file.files import DEFAULT_FILE
from waypost._apps.file.variables import ENV_FILE
from waypost._base.decoding import UNDECODABLE
from waypost._base.os.files import create_directory
from waypost._base.os.terminal import visible, warn

LINK_PREFIX: Final = b"link to "  # A link's digest is that of these bytes and its target.

# Matches the paths that a manifest ignores. Python and Git write there by themselves, and a team
# changes its secrets in place.
_IGNORED: Final = re.compile(rb"/(__pycache__|\.git|%b(\.[^/]*)?)/" % re.escape(ENV_FILE.encode()))

_LIBRARIES: Final = re.compile(rb"/(\.venv|node_modules)/")
_DEFAULT_FILE: Final = DEFAULT_FILE.encode()
_KINDS: Final = stat.S_IFREG, stat.S_IFLNK
_READ_BYTES: Final = 2**16

# The length of a file's digest, which is enough to notice an accident. Anyone who can write to the
# folder can deploy it anyway.
_DIGEST_BYTES: Final = 8

# The age from which a file's times are trusted. File systems round them by up to this much.
_SETTLED_NS: Final = 2_000_000_000
# How many of the latest releases keep a manifest after their deletion, in case they return.
_DELETED_FOLDERS_MAX: Final = 10

# The longest time without a line, after which a pipeline's log would look stuck.
_PROGRESS_S: Final = 10.0


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One file or link of a manifest."""

    # The first bytes of the SHA-256, or all of it for a file that is as it was shipped.
    digest: bytes
    # The size, modification time and change time, or None if the file had only just changed.
    stamp: tuple[int, int, int] | None


class _Manifest(msgspec.Struct, frozen=True):
    revision: int
    files: dict[bytes, Entry]  # The files by their relative paths.
    # The earliest revision whose files are all among these, with the same contents. If revision 2
    # has changed a file, and revision 3 has only added one, this is 2.
    intact_since: int = 0
    shipped_folder: bytes = b""  # The folder's path if it is a shipped release, or else empty.


class Comparison(msgspec.Struct, frozen=True):
    """How a folder differs from its manifest."""

    revision: int
    changed_file: str = ""  # A file that has other contents or is gone, or "".
    has_added_files: bool = False


class _Scan(NamedTuple):
    manifest: _Manifest
    comparison: Comparison
    is_saved: bool


class Tree:
    """Looks up the files of a folder, without following a link in any part of their paths."""

    def __init__(self, folder: Path) -> None:
        self.prefix = os.fsencode(folder) + b"/"
        self._is_directory = {b"": True}

    def status_of(self, path: bytes) -> os.stat_result | None:
        """Return the status of the file or link at a relative path, or None if there is none."""
        parent = path.rpartition(b"/")[0]
        if not (self._is_directory.get(parent) or self._has_directory(parent)):
            return None

        status = self._lstat(path)
        return status if status and stat.S_IFMT(status.st_mode) in _KINDS else None

    def _has_directory(self, path: bytes) -> bool:
        for directory in directories_to(path):
            if directory not in self._is_directory:
                status = self._lstat(directory)
                self._is_directory[directory] = status is not None and stat.S_ISDIR(status.st_mode)
            if not self._is_directory[directory]:
                return False
        return True

    def _lstat(self, path: bytes) -> os.stat_result | None:
        try:
            return os.lstat(self.prefix + path)
        except FileNotFoundError, NotADirectoryError:
            return None


class Manifests:
    """The manifests of one application's folders on this machine."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        # The result for each folder that was read, so that a deploy compares it only once.
        self._scans = dict[Path, _Scan]()

    def compare(self, folder: Path) -> Comparison | None:
        """Compare a folder with its manifest, or return None if it has none.

        Nothing is written to disk, but the result is kept in ``_scans`` for later calls.
        """
        if folder not in self._scans:
            stored = self._read(folder)
            if stored is None:
                return None
            self._scans[folder] = _compared(folder, stored)

        return self._scans[folder].comparison

    def holds_release(self, folder: Path, revision: int) -> bool:
        """Return False if any file of a folder's revision has been deleted or changed here."""
        if is_deleted(folder):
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
        if comparison is None:
            manifest = _Manifest(revision, _read_files(folder, _paths_in(folder), {}), revision)
            self._scans[folder] = _Scan(manifest, Comparison(revision), is_saved=False)
        elif comparison.revision != revision:
            earlier = self._scans[folder].manifest
            # If files were only added, the folder still holds its earlier revisions.
            intact_since = revision if comparison.changed_file else earlier.intact_since

            files = _current_files(folder, earlier)
            manifest = _Manifest(revision, files, intact_since, earlier.shipped_folder)
            self._scans[folder] = _Scan(manifest, Comparison(revision), is_saved=False)

        for scanned, scan in self._scans.items():
            if not scan.is_saved:
                self._write(scanned, scan.manifest)
                self._scans[scanned] = scan._replace(is_saved=True)

    def store_shipped(self, folder: Path, files: dict[bytes, Entry], *, is_built: bool) -> None:
        """Give a new shipped release its manifest. Only the files that a build changed are read."""
        if is_built:
            files = _read_files(folder, files, files, is_shipped=True)

        self._scans.pop(folder, None)
        self._write(folder, _Manifest(0, files, shipped_folder=os.fsencode(folder)))

    def files_of(self, folder: Path) -> dict[bytes, Entry]:
        """Return the files in a folder's manifest, or none if it has no manifest."""
        manifest = self._read(folder)
        return manifest.files if manifest else {}

    def changed_below(self, old: Path, new: Path, directory: str) -> str:
        """Return a file below a relative directory that differs between two releases, or "".

        The file may be changed, added or deleted, and its path is relative to the release.
        Installed libraries do not count. The result is "" if ``old`` has no manifest.
        """
        before = self._read(old)
        if before is None:
            return ""

        top = os.fsencode(posixpath.normpath(directory))
        prefix = b"" if top == b"." else top + b"/"

        def counts(path: bytes) -> bool:
            return (path + b"/").startswith(prefix) and not _LIBRARIES.search(b"/%b/" % path)

        def leads_there(path: bytes) -> bool:
            return counts(path) or prefix.startswith(path + b"/")

        after = self._read(new) or _Manifest(0, {})
        if after.shipped_folder:
            files = after.files
        else:
            files = _read_files(new, _paths_in(new, leads_there), after.files)

        def differs(path: bytes) -> bool:
            if path in before.files and path in files:
                return not _is_same(before.files[path], files[path])

            # A shipped release may have the file without listing it, as the output of its build.
            folder, manifest = (old, before) if path in files else (new, after)
            return not (manifest.shipped_folder and Tree(folder).status_of(path))

        paths = sorted(filter(counts, before.files.keys() | files.keys()))
        return shown_path(next(filter(differs, paths), b""))

    def prune(self, folders: Sequence[Path]) -> None:
        """Delete the manifests that no deploy can need. ``folders`` ends with the latest."""
        needed = [folder for folder in folders if not is_deleted(folder)]
        needed += folders[-_DELETED_FOLDERS_MAX:]

        needed_files = {self._file_of(folder) for folder in needed}
        for file in set(self._directory.iterdir()) - needed_files:
            if not _is_of_shipped_folder(file):
                file.unlink()

    def _read(self, folder: Path) -> _Manifest | None:
        if folder in self._scans:
            return self._scans[folder].manifest

        file = self._file_of(folder)
        return _decoded(file) if file.exists() else None

    def _write(self, folder: Path, manifest: _Manifest) -> None:
        create_directory(self._directory)
        encoded = zlib.compress(msgspec.msgpack.encode(manifest), zlib.Z_BEST_SPEED)
        systemd_host.write_file(self._file_of(folder), encoded, 0o600)

    def _file_of(self, folder: Path) -> Path:
        return self._directory / hashlib.sha256(os.fsencode(folder)).hexdigest()


def is_deleted(folder: Path) -> bool:
    """Return True if somebody has deleted a release folder."""
    # An empty file also counts. When a unit starts, systemd creates a deleted folder again, with
    # empty files as mount points.
    file = folder / DEFAULT_FILE
    return not file.is_file() or file.stat().st_size == 0


def is_listed(path: bytes) -> bool:
    """Return True if a manifest lists the file at a relative path."""
    return path != _DEFAULT_FILE and not _IGNORED.search(b"/%b/" % path)


def edited_release(folder: str, file: str) -> str:
    """Return the error message for a shipped release in which a file has changed."""
    return (
        f"Somebody has changed {folder}/{file} on the machine. Deploy a changed project, or delete "
        "that release's folder there, and deploy its files again."
    )


def shown_path(path: bytes | Path) -> str:
    """Return a path for a message, with escapes for control characters and invalid bytes."""
    return visible(os.fsdecode(path))


def shipped_stamp(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_size, status.st_mtime_ns, 0


def link_digest(target: bytes) -> bytes:
    """Return a link's digest in a manifest, for which "./a/" and "a" are the same target."""
    spelled = os.fsencode(Path(os.fsdecode(target)))
    return hashlib.sha256(LINK_PREFIX + spelled).digest()[:_DIGEST_BYTES]


def directories_to(directory: bytes) -> Iterator[bytes]:
    """Yield b"a", b"a/b" and b"a/b/c" for b"a/b/c"."""
    return accumulate(directory.split(b"/"), lambda parent, name: parent + b"/" + name)


def read_blocks(path: bytes) -> Iterator[bytes]:
    # Somebody may have replaced the file with a link or a pipe since it was listed.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        while block := os.read(descriptor, _READ_BYTES):
            yield block
    finally:
        os.close(descriptor)


def _decoded(file: Path) -> _Manifest:
    return msgspec.msgpack.decode(zlib.decompress(file.read_bytes()), type=_Manifest)


def _is_of_shipped_folder(file: Path) -> bool:
    """Return True if a file is the manifest of a shipped release that still exists."""
    try:
        folder = _decoded(file).shipped_folder
    except (zlib.error, *UNDECODABLE):  # An interrupted write has left it.
        return False
    return bool(folder) and not is_deleted(Path(os.fsdecode(folder)))


def _is_same(first: Entry, second: Entry) -> bool:
    return first is second or first.digest[:_DIGEST_BYTES] == second.digest[:_DIGEST_BYTES]


def _compared(folder: Path, stored: _Manifest) -> _Scan:
    """Compare a folder with a manifest. The new manifest differs only in the files' times."""
    is_shipped = bool(stored.shipped_folder)
    current = _read_files(folder, stored.files, stored.files, is_shipped=is_shipped)

    files = dict(stored.files)
    changed = list[bytes]()
    for path, file in stored.files.items():
        if path not in current or not _is_same(current[path], file):
            changed.append(path)
        elif current[path].stamp != file.stamp:
            files[path] = Entry(file.digest, current[path].stamp)

    changed_file = shown_path(min(changed, default=b""))
    has_added_files = not is_shipped and any(path not in files for path in _paths_in(folder))
    comparison = Comparison(stored.revision, changed_file, has_added_files)
    return _Scan(replace(stored, files=files), comparison, is_saved=files == stored.files)


def _current_files(folder: Path, earlier: _Manifest) -> dict[bytes, Entry]:
    """Return the files for a folder's next manifest."""
    is_shipped = bool(earlier.shipped_folder)
    paths = earlier.files if is_shipped else _paths_in(folder)
    return _read_files(folder, paths, earlier.files, is_shipped=is_shipped)


def _paths_in(folder: Path, is_wanted: Callable[[bytes], bool] = bool) -> list[bytes]:
    """Return the relative paths of the files and links that belong to a release.

    ``is_wanted`` can exclude further files and directories.
    """
    top = os.fsencode(folder) + b"/"
    paths = list[bytes]()
    waiting = [b""]
    while waiting:
        prefix = waiting.pop()
        with os.scandir(top + prefix) as entries:
            for entry in entries:
                path = prefix + entry.name
                if not is_listed(path) or not is_wanted(path):
                    continue

                if entry.is_dir(follow_symlinks=False):
                    waiting.append(path + b"/")
                elif entry.is_symlink() or entry.is_file():
                    paths.append(path)
    return paths


def _read_files(
    folder: Path,
    paths: Collection[bytes],
    known: Mapping[bytes, Entry],
    *,
    is_shipped: bool = False,
) -> dict[bytes, Entry]:
    """Return the entries of those paths that exist. A ``known`` stamp saves reading the file."""
    tree = Tree(folder)
    files = dict[bytes, Entry]()
    shown_s = time.monotonic()

    for path in paths:
        status = tree.status_of(path)
        if status is None:
            continue

        stamp = shipped_stamp(status) if is_shipped else _stamp(status)
        file = known.get(path)
        if file is None or file.stamp != stamp:
            # A second change within the same tick of the file system's clock would keep the times.
            # A file that has only just changed therefore gets no stamp, and is read again.
            is_settled = time.time_ns() - status.st_ctime_ns >= _SETTLED_NS
            file = Entry(_digest_of(tree.prefix + path, status), stamp if is_settled else None)
        files[path] = file

        if time.monotonic() >= shown_s + _PROGRESS_S:
            shown_s = time.monotonic()
            warn(f"Read {len(files):,} of the {len(paths):,} files in {folder}.")
    return files


def _stamp(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _digest_of(path: bytes, status: os.stat_result) -> bytes:
    if stat.S_ISLNK(status.st_mode):
        return link_digest(os.readlink(path))  # noqa: PTH115 (pathlib takes no bytes)

    digest = hashlib.sha256()
    for block in read_blocks(path):
        digest.update(block)
    return digest.digest()[:_DIGEST_BYTES]
