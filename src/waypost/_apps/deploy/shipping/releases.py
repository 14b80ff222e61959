"""Creates and deletes the folders of an application's shipped releases on this machine.

A *claim* is a file in the application's state, which says that Waypost has created a folder. It is
durable before the folder exists, and is deleted after it. A folder without a claim is never used or
deleted. The claim also says whether all of the release's files are on the disk. An incomplete
release is deleted, and never continued.

The requests of a copy are ``begin``, ``offer``, ``write`` and ``finish``, in that order. They trust
no path and no contents.
"""

# pathlib takes no bytes, and is too slow to use for each of 100,000 files.
# ruff: noqa: PTH101, PTH102, PTH108, PTH113, PTH114, PTH115, PTH211

import errno
import hashlib
import os
import re
import shutil
import stat
import zlib
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._apps.deploy import manifests, units
from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.manifests import Entry, Tree
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.shipping.selection import File, end_of_link
from waypost._apps.deploy.state import MachineState
from waypost._apps.file.files import DEFAULT_FILE
from waypost._apps.file.variables import ENV_FILE, env_file_name
from waypost._base.os.files import create_directory, write_at
from waypost._base.os.terminal import visible
from waypost._base.protocol.native.applications import environment_of
from waypost.errors import Invalid, Rejected, WaypostError

DATA_BYTES_MAX: Final = 4 * 2**20  # The most that one `write` may carry, without compression.
_NAME: Final = re.compile(r"[0-9a-f]{12}")
_MODES: Final = {"file": stat.S_IFREG | 0o644, "executable": stat.S_IFREG | 0o755}
_SPECIAL_NAMES: Final = frozenset((b"", b".", b".."))
_TARGET_BYTES_MAX: Final = 4095  # The longest target of a link on Linux.
_WORKING_DIRECTORY: Final = re.compile(r"^WorkingDirectory=(.+)$", re.MULTILINE)
# Matches a space or another special character in the table of mounts.
_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")


class _Claim(msgspec.Struct, frozen=True):
    commit: str
    has_build: bool
    is_complete: bool = False
    configuration: bytes = b""  # The digest of services.toml, which no manifest lists.


class Releases:
    """The shipped releases of one application, below ``root``. Each public method is a request."""

    def __init__(self, root: Path, source: str) -> None:
        self._root = root
        self._source = source
        self._state = MachineState(root, source)
        self._claims = self._state.directory / "releases"
        self._directory = root / units.releases_folder(source).relative_to("/")
        self._copy: _Copy | None = None
        self._new_name = ""  # The release that `begin` has created, until it is complete.

    def folder_of(self, name: str) -> str:
        return str(self._folder(name))

    def folders(self) -> list[str]:
        return list(map(self.folder_of, self._names()))

    def is_complete(self, name: str) -> bool:
        """Return True if a release can be deployed."""
        claim = self._claim(name)
        return bool(claim and claim.is_complete) and not manifests.is_deleted(self._folder(name))

    def holds(self, name: str) -> bool:
        """Return True if a release is complete, or raise ``Rejected`` if its file was edited."""
        claim = self._claim(name)
        if claim is None or not self.is_complete(name):
            return False

        folder = self._folder(name)
        if claim.configuration != _configuration_in(folder):
            raise Rejected(manifests.edited_release(str(folder), DEFAULT_FILE))
        return True

    def is_in_use(self, name: str, counts_past_jobs: bool = True) -> bool:
        """Return True if something needs a release. ``waypost exec`` needs that of a past job."""
        used = *self._working_directories(counts_past_jobs), *_mount_points(self._root)
        return _contains_any(self._real_folder(name), used)

    def commit_of(self, name: str) -> str:
        """Return the description of a release's commit, or "" if it has none."""
        claim = self._claim(name)
        return claim.commit if claim else ""

    # The copy

    def begin(self, name: str, commit: str, will_build: bool) -> None:
        """Delete all incomplete releases, and create an empty one."""
        folder = self._folder(name)
        if self.is_complete(name):
            raise Rejected(f"{folder} is already complete. Run the command again.")
        if self._claim(name) is None and os.path.lexists(folder):
            raise Rejected(f"{folder} exists, but Waypost has not created it. Move it away.")

        with self._undoing_on_error(name):
            complete = list(filter(self.is_complete, self._names()))
            self._delete_unused(other for other in self._names() if other not in complete)
            if self._claim(name):  # Programs may still use the remains of a deleted folder.
                self._delete(name)

            self._new_name = name
            self._create_directories()
            self._store_claim(name, _Claim(commit, has_build=will_build))
            _create_directory(os.fsencode(folder))

            self._copy = _Copy(folder)
            if complete:
                latest = max(complete, key=lambda other: self._file_of(other).stat().st_mtime_ns)
                self._copy.base = self._base(latest, will_build=will_build)

    def offer(self, files: list[File]) -> list[int]:
        """Add files to the release, and return the positions of those that must be sent."""
        with self._copying() as copy:
            return copy.offer(files)

    def write(self, data: bytes, is_compressed: bool) -> None:
        """Take the next part of the contents of all files that must be sent, joined in order."""
        with self._copying() as copy:
            copy.write(_decompressed(data) if is_compressed else data)

    def finish(self) -> None:
        """Check that every file has arrived, and create the links."""
        with self._copying() as copy:
            copy.finish()

    def complete(self, name: str) -> None:
        """Make a release durable and deployable, after its copy and its build."""
        folder = self._folder(name)
        claim = self._claim(name)
        copy = self._copy
        if not (claim and copy and copy.folder == folder and copy.is_finished):
            raise Rejected(f"The copy of {folder} has not finished. Run the command again.")

        with self._undoing_on_error(name):
            # The deploy would act as root on a file that the user has never seen. ``Build`` has
            # compared where the file leads, but not whether its links pass outside the release.
            if _configuration_in(folder) != copy.configuration:
                raise Rejected(f"The build has changed {DEFAULT_FILE}. Make it leave that file.")

            _create_mount_point(folder, env_file_name(environment_of(self._source)))
            self._state.manifests.store_shipped(folder, copy.entries, is_built=claim.has_build)
            host.run("sync", "--file-system", str(folder))
            claim = replace(claim, is_complete=True, configuration=copy.configuration)
            self._store_claim(name, claim)
        self._copy = None
        self._new_name = ""

    def _create_directories(self) -> None:
        self._state.create_private_directory()
        create_directory(self._claims)

        create_directory(self._directory.parent, 0o755)
        create_directory(self._directory)
        host.run("chgrp", "--", units.builder_of(self._source), str(self._directory))
        self._directory.chmod(0o750)

    def _base(self, name: str, *, will_build: bool) -> _Base:
        # A build owns the files of its folder, so it could change every release that shares one.
        claim = self._claim(name)
        may_link = claim is not None and not claim.has_build and not will_build
        folder = self._folder(name)
        return _Base(Tree(folder), self._state.manifests.files_of(folder), may_link)

    @contextmanager
    def _copying(self) -> Generator[_Copy]:
        copy = self._copy
        if copy is None or copy.is_finished:
            raise Rejected("No copy is in progress. Run the command again.")

        with self._undoing_on_error(copy.folder.name):
            yield copy

    @contextmanager
    def _undoing_on_error(self, name: str) -> Generator[None]:
        """Delete a new release at once if a step fails, because it may have filled the disk."""
        try:
            yield
        except (OSError, WaypostError) as error:
            with suppress(OSError, WaypostError):  # The next copy tries again.
                self.discard(name)

            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise Rejected(
                    f"The disk has no room for the release in {self._directory}. Free some space, "
                    "and run the command again."
                ) from None
            raise

    # Deletion

    def discard(self, name: str) -> None:
        """Delete a release that Waypost has created, unless it is in use."""
        self._copy = None
        if self._claim(name) and name == self._new_name:
            self._delete(name)  # The units of a deleted release must not start from a failed build.
        elif self._claim(name):
            self._delete_unused([name])

    def discard_unless_running(self, name: str) -> None:
        """Delete a release that is about to be built again, unless a program runs from it."""
        if self._claim(name) and not self.is_in_use(name, counts_past_jobs=False):
            self._delete(name)

    def prune(self, kept: list[str]) -> list[str]:
        """Delete the releases that are neither in use nor ``kept``, and return their folders."""
        kept_folders = set(map(os.path.realpath, kept))
        names = [name for name in self._names() if self._real_folder(name) not in kept_folders]
        return [self.folder_of(name) for name in self._delete_unused(names)]

    def _delete_unused(self, names: Iterable[str]) -> list[str]:
        deleted = list[str]()
        for name in names:
            if not self.is_in_use(name):
                self._delete(name)
                deleted.append(name)
        return deleted

    def _delete(self, name: str) -> None:
        folder = self._folder(name)
        # rm takes a bind mount for a part of the same file system, and would delete its files.
        if _contains_any(self._real_folder(name), _mount_points(self._root)):
            raise Rejected(f"Something is mounted in {folder}. Unmount it.")

        claim = self._claim(name)
        if claim and claim.is_complete:
            self._store_claim(name, replace(claim, is_complete=False))

        if os.path.lexists(folder):
            host.delete_tree(folder)
        if self._directory.exists():
            host.run("sync", str(self._directory))  # The folder must not outlive its claim.
        self._file_of(name).unlink()

    def _working_directories(self, counts_past_jobs: bool) -> Iterator[str]:
        """Yield the folders of the application's units, and those of all processes."""
        files = UnitFiles(self._root, self._source)
        for unit, mark in files.marks().items():
            folders = _WORKING_DIRECTORY.findall((files.directory / unit).read_text())
            if accepted := mark.accepted:
                # No later release gives a job with a ``version`` another folder.
                is_lasting = not accepted.runs_once or accepted.job_key.startswith("version ")
                if counts_past_jobs or is_lasting:
                    folders.append(accepted.folder)
            yield from map(os.path.realpath, folders)

        for process in self._root.glob("proc/[0-9]*"):
            with suppress(OSError):  # The process may have ended.
                yield str((process / "cwd").readlink())

    # Names and claims

    def _names(self) -> list[str]:
        names = sorted(file.stem for file in self._claims.glob("*.json"))
        return list(filter(_NAME.fullmatch, names))

    def _folder(self, name: str) -> Path:
        if not _NAME.fullmatch(name):
            raise Invalid(f"{name!r} is not the name of a release. Use 12 hexadecimal digits.")
        return self._directory / name

    def _real_folder(self, name: str) -> str:
        """Return a folder as Linux names it. An admin may have linked to a larger disk."""
        return str(self._directory.resolve() / name)

    def _file_of(self, name: str) -> Path:
        return self._claims / f"{self._folder(name).name}.json"

    def _claim(self, name: str) -> _Claim | None:
        file = self._file_of(name)
        return msgspec.json.decode(file.read_bytes(), type=_Claim) if file.exists() else None

    def _store_claim(self, name: str, claim: _Claim) -> None:
        host.write_file(self._file_of(name), msgspec.json.encode(claim), 0o600)


class _Base(msgspec.Struct, frozen=True):
    """The earlier release from which a copy takes the unchanged files."""

    tree: Tree
    entries: Mapping[bytes, Entry]
    may_link: bool


class _Copy:
    """Fills a new folder. It has no link until all files are there, so no path can lead outside."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.base: _Base | None = None
        self.entries = dict[bytes, Entry]()  # The files for the manifest.
        self.configuration = b""  # The digest of services.toml as it has arrived.
        self.is_finished = False

        self._prefix = os.fsencode(folder) + b"/"
        self._paths = set[bytes]()
        self._directories = {b""}
        self._targets = dict[bytes, bytes]()  # The target of each link, as far as it has arrived.
        self._awaited = deque[File]()
        self._awaited_bytes = 0
        self._offset = 0  # How much of the first awaited file has arrived.
        self._digest = hashlib.sha256()

    def offer(self, files: list[File]) -> list[int]:
        positions = list[int]()
        for position, file in enumerate(files):
            self._admit(file)
            if not self._reuse(file):
                positions.append(position)
                self._awaited.append(file)
                self._awaited_bytes += file.size

        self._require_space(self._awaited_bytes)
        return positions

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while self._awaited and (rest or not self._awaited[0].size):
            file = self._awaited[0]
            piece = rest[: file.size - self._offset]
            rest = rest[len(piece) :]
            self._append(file, piece)
            if self._offset == file.size:
                self._end_file()

        if rest:
            raise Rejected("More data has arrived than the files have. Run the command again.")

    def finish(self) -> None:
        self.write(b"")  # The last files may be empty.
        if self._awaited:
            raise changed_error(self._awaited[0].path)

        for path, target in self._targets.items():
            if b"\0" in target or end_of_link(path, self._targets.get) is None:
                raise Invalid(
                    f"The link {_shown(path)} leads out of the release. Remove it, or make it a "
                    "relative link to a file of the project."
                )
        for path, target in self._targets.items():
            os.symlink(target, self._prefix + path)
            self._list(path, manifests.link_digest(target))

        self.configuration = _configuration_in(self.folder)
        if not self.configuration:
            raise Invalid(f"The release has no {DEFAULT_FILE}. Add that file to the project.")
        self.is_finished = True

    def _admit(self, file: File) -> None:
        """Check a file's path, and create its directories."""
        path = file.path
        parent, _, name = path.rpartition(b"/")
        is_plain = name not in _SPECIAL_NAMES and path[:1] != b"/" and 0 not in path
        is_taken = path in self._paths or path in self._directories
        has_size = 0 < file.size <= _TARGET_BYTES_MAX if file.kind == "link" else file.size >= 0
        if not is_plain or is_taken or not has_size:
            raise _path_error(path)
        self._paths.add(path)

        if parent in self._directories:
            return
        for directory in manifests.directories_to(parent):
            if directory.rpartition(b"/")[2] in _SPECIAL_NAMES or directory in self._paths:
                raise _path_error(path)
            if directory not in self._directories:
                _create_directory(self._prefix + directory)
                self._directories.add(directory)

    def _reuse(self, file: File) -> bool:
        """Take a file from the earlier release. Return False if that does not have it."""
        base = self.base
        if base is None or file.kind == "link":
            return False

        entry = base.entries.get(file.path)
        if entry and not file.digest.startswith(entry.digest):
            return False
        status = base.tree.status_of(file.path)
        if status is None or status.st_size != file.size or not stat.S_ISREG(status.st_mode):
            return False

        # The files that a deploy mounts over or makes private have no entry, so none is shared.
        earlier = base.tree.prefix + file.path
        if base.may_link and entry and _is_untouched(file, entry, status):
            try:
                os.link(earlier, self._prefix + file.path, follow_symlinks=False)
            except OSError:
                pass  # Some file systems have no hard links. A full disk also fails the copy below.
            else:
                self.entries[file.path] = entry
                return True
        return self._duplicate(file, earlier)

    def _duplicate(self, file: File, earlier: bytes) -> bool:
        """Copy a file of the earlier release. Return False if it has other contents."""
        self._require_space(file.size)
        digest = hashlib.sha256()
        offset = 0
        with self._opened(file, is_new=True) as descriptor:
            for block in manifests.read_blocks(earlier):
                digest.update(block)
                offset += write_at(descriptor, [block], offset)

        if digest.digest() != file.digest:
            os.unlink(self._prefix + file.path)
            return False
        self._list(file.path, file.digest)
        return True

    def _append(self, file: File, piece: memoryview) -> None:
        if file.kind != "link":
            with self._opened(file, is_new=not self._offset) as descriptor:
                write_at(descriptor, [piece], self._offset)
        elif self._offset:
            self._targets[file.path] += piece
        else:
            self._targets[file.path] = bytes(piece)
            self._digest.update(manifests.LINK_PREFIX)

        self._digest.update(piece)
        self._offset += len(piece)
        self._awaited_bytes -= len(piece)

    def _end_file(self) -> None:
        file = self._awaited.popleft()
        if self._digest.digest() != file.digest:
            raise changed_error(file.path)
        if file.kind != "link":
            self._list(file.path, file.digest)

        self._offset = 0
        self._digest = hashlib.sha256()

    @contextmanager
    def _opened(self, file: File, *, is_new: bool) -> Generator[int]:
        flags = os.O_WRONLY | os.O_NOFOLLOW | (os.O_CREAT | os.O_EXCL if is_new else 0)
        descriptor = os.open(self._prefix + file.path, flags, 0o600)
        try:
            os.fchmod(descriptor, stat.S_IMODE(_MODES[file.kind]))
            yield descriptor
        finally:
            os.close(descriptor)

    def _list(self, path: bytes, digest: bytes) -> None:
        if manifests.is_listed(path):
            stamp = manifests.shipped_stamp(os.lstat(self._prefix + path))
            self.entries[path] = Entry(digest, stamp)

    def _require_space(self, size: int) -> None:
        """Fail before the disk is full, because the running programs need it too."""
        if size > DATA_BYTES_MAX and size > shutil.disk_usage(self.folder).free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def changed_error(path: bytes) -> Rejected:
    return Rejected(f"{_shown(path)} has changed during the copy. Run the command again.")


def _path_error(path: bytes) -> Invalid:
    return Invalid(f"A release cannot have the file {_shown(path)}. Rename or remove it.")


def _shown(path: bytes) -> str:
    return visible(path.decode(errors="replace"))


def _is_untouched(file: File, entry: Entry, status: os.stat_result) -> bool:
    """Return True if an earlier release has a file as it was shipped, with the right mode."""
    has_contents = entry.digest == file.digest and entry.stamp == manifests.shipped_stamp(status)
    return has_contents and status.st_mode == _MODES[file.kind] and status.st_uid == os.geteuid()


def _decompressed(data: bytes) -> bytes:
    try:
        return zlib.decompressobj().decompress(data, DATA_BYTES_MAX)
    except zlib.error:
        raise Rejected("Damaged data has arrived. Run the command again.") from None


def _create_directory(path: bytes) -> None:
    os.mkdir(path)
    os.chmod(path, 0o755)


def _leads_outside(file: Path) -> bool:
    """Return True if a file at the top of a release is a link that passes through another place.

    Where it ends is not enough, since a later build could redirect a link in its cache.
    """

    def target_of(path: bytes) -> bytes | None:
        link = os.fsencode(file.parent) + b"/" + path
        return os.readlink(link) if os.path.islink(link) else None

    return end_of_link(os.fsencode(file.name), target_of) is None


def _configuration_in(folder: Path) -> bytes:
    """Return the digest of a release's services.toml, or b"" if it has none."""
    file = folder / DEFAULT_FILE
    if _leads_outside(file) or not os.path.isfile(file):
        return b""

    with file.open("rb") as contents:
        return hashlib.file_digest(contents, "sha256").digest()


def _create_mount_point(folder: Path, name: str) -> None:
    """Create the file in whose place each program sees its variables."""
    own = folder / name
    if not os.path.lexists(own):
        own.touch(0o600, exist_ok=False)

    # Root mounts over the files of the other environments too.
    for file in folder / ENV_FILE, *folder.glob(f"{ENV_FILE}.*"):
        if _leads_outside(file) or (file == own and not os.path.isfile(file)):
            raise Rejected(
                f"{_shown(os.fsencode(file.name))} is not a file of the release, but the programs "
                "get their variables there. Give it another name in the project or the build."
            )


def _mount_points(root: Path) -> list[str]:
    table = root / "proc/self/mountinfo"
    lines = table.read_bytes().splitlines() if table.exists() else []
    paths = [line.split(b" ")[4] for line in lines]
    return [os.fsdecode(_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), path)) for path in paths]


def _contains_any(folder: str, paths: Iterable[str]) -> bool:
    return any(f"{path}/".startswith(f"{folder}/") for path in paths)
