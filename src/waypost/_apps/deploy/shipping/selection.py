"""Chooses the files of a project that make up a release.

A path that looks like a secret or like the laptop's installed libraries is left out, unless Git
tracks it, ``include`` names it, or it is ``services.toml``.

Paths are bytes, because a name need not be UTF-8, and because ``Path`` would take longer than
reading a small file. No link is ever followed.
"""

import hashlib
import os
import re
import stat
import time
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from waypost._apps.deploy.manifests import LINK_PREFIX, shown_path
from waypost._apps.deploy.shipping import git
from waypost._apps.deploy.shipping.git import origin_of
from waypost._apps.file.files import DEFAULT_FILE
from waypost.errors import Invalid

__all__ = ["File", "Selection", "origin_of", "select"]

_LIBRARY_FOLDERS: Final = b".venv", b"node_modules"
_DATA_FOLDER: Final = b".waypost"  # The folder in which `waypost up` keeps the laptop's databases.

# Python rewrites this folder on the laptop, which would make a new release of the same code.
_BYTECODE_FOLDER: Final = b"__pycache__"

_LFS_POINTER: Final = b"version https://git-lfs.github.com/spec/v1"
_CHUNK_BYTES: Final = 1 << 20
_LINKS_FOLLOWED_MAX: Final = 40  # The number of links that Linux follows in one path.
_NAMES_SHOWN_MAX: Final = 20
_PROGRESS_S: Final = 3.0

_Reason = Literal["name", "mode", "env_file"]
_REASONS: Final[dict[_Reason, str]] = {
    "name": "Left out by name",
    "mode": "Left out as readable only by the owner",
    "env_file": "Left out as the --env-file",
}


class File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file or a symbolic link of a release."""

    path: bytes  # The path in the project's folder, with "/" between its parts.
    kind: Literal["file", "executable", "link"]
    digest: bytes  # The SHA-256 of the contents, or of `b"link to "` and the target.
    size: int  # The length of the contents or of the target, in bytes.


class Selection(NamedTuple):
    """The files of a release, and how they were chosen."""

    folder: Path
    files: list[File]  # The files, sorted by path.
    digest: str  # The hexadecimal SHA-256 of the files' paths, kinds and digests.
    commit: str  # A text such as "3f9a1c2" or "3f9a1c2 with changes", or "" without a commit.
    # The lines about the untracked files that are sent, and about those that are left out.
    notes: tuple[str, ...] = ()

    def lines(self) -> list[str]:
        """Return what the command prints. The lines have no control characters."""
        count = f"{len(self.files):,} file{'' if len(self.files) == 1 else 's'}"
        size = _size_text(sum(file.size for file in self.files))
        origin = f"commit {self.commit}" if self.commit else shown_path(self.folder)
        return [f"The release has {count} ({size}) from {origin}.", *self.notes]


def select(
    folder: Path,
    include: Sequence[str],
    env_file: Path | None,
    progress: Callable[[str], None],
    earlier_env_files: Sequence[Path] = (),
) -> Selection:
    """Choose and hash the files of a release.

    Args:
        folder: The project's folder, which has ``services.toml``.
        include: The paths of ``ReleaseKeys.include``.
        env_file: The file or pipe with the secrets. It is not opened, and never chosen.
        progress: Gets a line every few seconds while the step lasts.
        earlier_env_files: The files with the secrets of earlier deploys, also never chosen.

    Raises:
        Invalid: The release would be incomplete, a link leads out of it, or Git fails.
    """
    env_files = [*([env_file] if env_file else []), *filter(Path.is_file, earlier_env_files)]
    selector = _Selector(folder, env_files, _pattern_of([*env_files, *earlier_env_files]), progress)
    try:
        return selector.select([os.fsencode(path) for path in include])
    except OSError as error:
        path = shown_path(os.fsencode(error.filename or folder))
        raise Invalid(
            f"Cannot read {path} ({error.strerror}). Make it readable, or keep it out of the "
            "release."
        ) from None


def _pattern_of(env_files: Sequence[Path]) -> re.Pattern[bytes]:
    """Match the lowercase names that editors and people give to copies of files with secrets."""
    patterns = [rb"\.env(?![a-z])"]
    for file in env_files:
        for path in file.absolute(), file.resolve():
            if str(path.parent) in ("/dev", "/dev/fd") or path.is_relative_to("/proc"):
                continue  # A name such as "stdin" or "63" belongs to a pipe.

            name = os.fsencode(path.name).lower()
            # A plain word, such as "prod", must not match "products.py".
            patterns.append(rb"(?<![a-z])%s(?![a-z])" % name if name.isalpha() else re.escape(name))
    return re.compile(b"|".join(patterns))


class _Rule(NamedTuple):
    """What is left out unless it is tracked or included, besides variables and data."""

    libraries: bool = True
    private: bool = True

    def reason_against(self, path: bytes, mode: int) -> _Reason | None:
        """Judge the last part of a path."""
        name = path.rpartition(b"/")[2].lower()  # macOS does not tell .env from .ENV.
        if name.endswith(b".env") or name.startswith(b".env.") or name == _DATA_FOLDER:
            return "name"
        if self.libraries and name in _LIBRARY_FOLDERS:
            return "name"
        return "mode" if self.private and _is_private(mode) else None


class _Selector:
    """The state of one selection."""

    def __init__(
        self,
        folder: Path,
        env_files: Sequence[Path],
        copy_pattern: re.Pattern[bytes],
        progress: Callable[[str], None],
    ) -> None:
        self._copy_pattern = copy_pattern
        self._folder = folder
        self._root = os.fsencode(folder.absolute()) + b"/"
        self._env_inodes = {inode for file in env_files for inode in _inodes_of(file)}
        self._progress = progress
        self._next_line_s = time.monotonic() + _PROGRESS_S
        self._bytes_read = 0

        self._files = dict[bytes, File]()
        self._targets = dict[bytes, bytes]()  # The target of each link among the files.

        # The reason for each path that is left out. The path of a folder ends with "/".
        self._left_out = dict[bytes, _Reason]()

        self._untracked = list[bytes]()  # The files sent only because Git does not ignore them.
        self._pointers = set[bytes]()  # The files that begin like a pointer of Git LFS.
        self._moved_submodules = list[bytes]()
        self._has_hidden_edit = False
        self._is_real_folder = {b"": True}
        self._left_out_folders = dict[bytes, tuple[bytes, _Reason] | None]()
        self._notes = list[str]()

    def select(self, include: Sequence[bytes]) -> Selection:
        main_file = os.fsencode(DEFAULT_FILE)
        is_tracked = self._add_project()
        has_found_others = bool(self._files.keys() - {main_file})

        main_status = self._status(main_file)
        if main_status is not None:
            self._add(main_file, main_status)
        if main_status is None or main_file not in self._files:
            raise Invalid(
                f"{shown_path(self._root + main_file)} is missing, or is also the --env-file. "
                f"Pass the folder with {DEFAULT_FILE} to --from, and another file to --env-file."
            )
        if _is_private(main_status.st_mode) and not (has_found_others or is_tracked):
            self._refuse_private_files(include)

        for path in include:
            self._add_included(path)
        self._check_links(named=[main_file, *include])

        files = sorted(self._files.values(), key=attrgetter("path"))
        listed = (b"%s\0%s\0%s" % (file.path, file.kind.encode(), file.digest) for file in files)
        digest = hashlib.sha256(b"".join(listed)).hexdigest()
        commit = git.commit_of(self._folder) if is_tracked else ""
        is_changed = self._untracked or self._moved_submodules or self._has_hidden_edit
        if commit and (is_changed or git.has_changes(self._folder)):
            commit += " with changes"
        return Selection(self._folder, files, digest, commit, self._all_notes())

    def _add_project(self) -> bool:
        """Add what the folder has without ``include``. Return whether Git tracks any of it."""
        if git.is_in_repository(self._folder):
            listing = git.listing_of(self._folder)
            if any(listing) or self._status(b".git"):
                self._add_listing(b"", listing)
                return bool(listing.tracked or listing.submodules)

            if self._status(b".gitignore"):
                raise Invalid(
                    f"The Git repository around {shown_path(self._root)} ignores all of it, so "
                    "its own .gitignore has no effect. Run 'git init' in the folder."
                )
            self._notes.append("Git ignores the whole folder, so it is sent as if outside Git.")

        self._add_tree(b"", _Rule(), asks_git=True)
        return False

    def _add_listing(self, prefix: bytes, listing: git.Listing) -> None:
        """Add the files of a repository. ``prefix`` is empty or ends with "/"."""
        self._has_hidden_edit |= listing.has_hidden_edit
        for name in listing.tracked:
            path = prefix + name
            if status := self._status(path):
                self._add(path, status)
            if path in self._pointers and git.is_kept_in_lfs(self._folder / os.fsdecode(path)):
                raise Invalid(
                    f"{shown_path(path)} is only a Git LFS pointer, so the release would lack its "
                    "contents. Run 'git lfs install' and 'git lfs pull' in its repository."
                )

        for name, commit in listing.submodules.items():
            self._add_submodule(prefix + name, commit)

        for name in listing.untracked:
            path = prefix + name.removesuffix(b"/")
            status = self._status(path)
            if status is None or _BYTECODE_FOLDER in name.split(b"/"):
                continue

            if left_out := self._left_out_folder(prefix, name.removesuffix(b"/")):
                # A private folder may also have tracked files, so it is not left out as a whole.
                folder, reason = left_out
                self._left_out[folder + b"/" if reason == "name" else path] = reason
            elif not self._leaves_out(path, status, _Rule()):
                self._add_untracked(path, status)

    def _add_untracked(self, path: bytes, status: os.stat_result) -> None:
        if stat.S_ISDIR(status.st_mode):
            self._add_repository(path)
            self._untracked.append(path + b"/")
        elif self._add(path, status):
            self._untracked.append(path)

    def _add_submodule(self, path: bytes, commit: bytes) -> None:
        status = self._status(path)
        if status is None or not stat.S_ISDIR(status.st_mode):
            if status is not None:
                self._add(path, status)
            return

        if not self._status(path + b"/.git"):
            raise Invalid(
                f"The submodule {shown_path(path)} is not checked out, so the release would lack "
                "it. Run 'git submodule update --init --recursive'."
            )
        if not git.is_at(self._folder / os.fsdecode(path), commit):
            self._moved_submodules.append(path)
        self._add_repository(path)

    def _add_repository(self, path: bytes) -> None:
        self._add_listing(path + b"/", git.listing_of(self._folder / os.fsdecode(path)))

    def _left_out_folder(self, prefix: bytes, name: bytes) -> tuple[bytes, _Reason] | None:
        """Return the outermost folder between a repository and its file that is left out."""
        parent = name.rpartition(b"/")[0]
        if not parent:
            return None

        folder = prefix + parent
        if folder not in self._left_out_folders:
            reason = _Rule().reason_against(folder, os.lstat(self._root + folder).st_mode)
            own = (folder, reason) if reason else None
            self._left_out_folders[folder] = self._left_out_folder(prefix, parent) or own
        return self._left_out_folders[folder]

    def _add_tree(self, top: bytes, rule: _Rule, *, asks_git: bool) -> None:
        """Add the files below a folder. ``top`` is empty or ends with "/".

        With ``asks_git``, a repository that is found there keeps its ignored files to itself.
        """
        waiting = [top]
        while waiting:
            prefix = waiting.pop()
            for name in os.listdir(self._root + prefix):  # noqa: PTH208
                path = prefix + name
                if name == _BYTECODE_FOLDER or name.lower() == b".git" or path in self._files:
                    continue

                status = self._status(path)
                if status is None or self._leaves_out(path, status, rule):
                    continue

                if not stat.S_ISDIR(status.st_mode):
                    self._add(path, status)
                elif asks_git and self._status(path + b"/.git"):
                    self._add_repository(path)
                else:
                    waiting.append(path + b"/")

    def _add_included(self, path: bytes) -> None:
        problem = f"{DEFAULT_FILE}: include: {shown_path(path)}"
        status = self._status(path)
        if status is None:
            if os.path.lexists(self._root + path):
                raise Invalid(f"{problem} is behind a link. Name its real path in the project.")
            hint = " A path has no wildcards." if b"*" in path else ""
            raise Invalid(f"{problem} does not exist. Build it first, or correct the path.{hint}")

        if not stat.S_ISDIR(status.st_mode):
            self._add(path, status)
            return

        # A built folder needs its libraries, but a bundler may have copied the laptop's .env into
        # it. If the folder itself is private, the modes in it do not single out any secret.
        prefix = path + b"/"
        rule = _Rule(libraries=False, private=not _is_private(status.st_mode))
        self._left_out = {
            other: reason
            for other, reason in self._left_out.items()
            if not other.startswith(prefix) or reason == "env_file"
        }
        self._add_tree(prefix, rule, asks_git=False)

        if not any(sent.startswith(prefix) for sent in reversed(self._files)):
            withheld = [other for other in self._left_out if other.startswith(prefix)]
            if withheld:
                raise Invalid(
                    f"{problem} has only files that may be secrets ({_names_text(withheld)}). Name "
                    "each one that the machines need."
                )
            raise Invalid(f"{problem} has no files. Build it first, or remove the path.")

    def _refuse_private_files(self, include: Sequence[bytes]) -> None:
        """Refuse a project whose every file is private, unless ``include`` names what to send."""
        private = [path for path, reason in self._left_out.items() if reason == "mode"]
        if not include and set(private) - self._files.keys():
            raise Invalid(
                f"Only their owner may read the project's files ({_names_text(private)}), as with "
                "umask 077, so all would be left out as secrets. Track them in Git, name them in "
                "include, or run 'chmod -R go+rX' on those that are no secrets."
            )

    def _leaves_out(self, path: bytes, status: os.stat_result, rule: _Rule) -> bool:
        """Apply a rule to a path that is not tracked or included, and note it if it is left out."""
        reason = rule.reason_against(path, status.st_mode)
        if reason is None and not stat.S_ISDIR(status.st_mode) and self._may_be_copy(path):
            reason = "name"
        if reason is None:
            return False

        if stat.S_ISDIR(status.st_mode):
            self._left_out[path + b"/"] = reason
        else:
            self._left_out[path] = "env_file" if self._is_env_file(status) else reason
        return True

    def _may_be_copy(self, path: bytes) -> bool:
        """Return whether a file's name suggests a copy of secrets, such as an editor's backup."""
        *folders, name = path.lower().split(b"/")
        # An included library needs its files, such as process.env.js.
        return bool(self._copy_pattern.search(name)) and set(folders).isdisjoint(_LIBRARY_FOLDERS)

    def _is_env_file(self, status: os.stat_result) -> bool:
        return (status.st_dev, status.st_ino) in self._env_inodes

    def _status(self, path: bytes) -> os.stat_result | None:
        """Return the status of a path, or None if it is missing or lies behind a link."""
        parent = path.rpartition(b"/")[0]
        is_reachable = self._is_real_folder.get(parent)
        if is_reachable is None:
            status = self._status(parent)
            is_reachable = status is not None and stat.S_ISDIR(status.st_mode)
            self._is_real_folder[parent] = is_reachable

        try:
            return os.lstat(self._root + path) if is_reachable else None
        except FileNotFoundError:
            return None

    def _add(self, path: bytes, status: os.stat_result) -> bool:
        """Hash a file or a link. Return False for anything else, and for the ``--env-file``."""
        if self._is_env_file(status):
            self._left_out[path] = "env_file"
            return False

        mode = status.st_mode
        if stat.S_ISREG(mode):
            digest, size = self._hash(path, status.st_size)
            kind: Literal["file", "executable"] = "executable" if mode & stat.S_IXUSR else "file"
            self._files[path] = File(path, kind, digest, size)
        elif stat.S_ISLNK(mode):
            target = self._targets[path] = os.readlink(self._root + path)  # noqa: PTH115
            digest = hashlib.sha256(LINK_PREFIX + target).digest()
            self._files[path] = File(path, "link", digest, len(target))
        else:
            return False
        return True

    def _hash(self, path: bytes, expected_size: int) -> tuple[bytes, int]:
        """Return the digest and the size of a file."""
        # The file may have been replaced with a link or a pipe since its status was read.
        descriptor = os.open(self._root + path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            digest = hashlib.sha256()
            size = 0
            while chunk := os.read(descriptor, min(expected_size + 1, _CHUNK_BYTES)):
                if not size and chunk.startswith(_LFS_POINTER):
                    self._pointers.add(path)
                digest.update(chunk)
                size += len(chunk)
                self._count_read(len(chunk))
                if size == expected_size:  # This saves a call for every file.
                    break
        finally:
            os.close(descriptor)
        return digest.digest(), size

    def _count_read(self, byte_count: int) -> None:
        self._bytes_read += byte_count
        if time.monotonic() >= self._next_line_s:
            self._next_line_s = time.monotonic() + _PROGRESS_S
            size = _size_text(self._bytes_read)
            self._progress(f"Read {len(self._files):,} of the project's files ({size}) so far.")

    def _check_links(self, named: Sequence[bytes]) -> None:
        """Refuse links that leave the release, and ``named`` ones whose target it lacks.

        Other links may dangle, because the build may create their targets.
        """
        for path, target in sorted(self._targets.items()):
            problem = f"The link {shown_path(path)} -> {shown_path(target)}"
            end = end_of_link(path, self._targets.get)
            if end is None:
                raise Invalid(
                    f"{problem} is absolute, leads out of the project or makes a loop, so it would "
                    f"not work on the machines. {self._fix_for_link(path, named)}"
                )

            if path in named and not any((sent + b"/").startswith(end) for sent in self._files):
                raise Invalid(
                    f"{problem} leads to nothing that is sent. Add {shown_path(end[:-1])} to "
                    "include."
                )

    def _fix_for_link(self, path: bytes, named: Sequence[bytes]) -> str:
        parts = path.split(b"/")
        if any(name in parts for name in (*_LIBRARY_FOLDERS, b"venv")):
            return "Keep installed libraries out of the release, and install them with 'build'."

        fix = "Replace it with a copy or with a relative link inside the project"
        if path in self._untracked:
            return f"{fix}, or add it to .gitignore."
        return f"{fix}." if path in named else f"{fix}, or remove it."

    def _all_notes(self) -> tuple[str, ...]:
        notes = list(self._notes)
        if moved := self._moved_submodules:
            notes.append(f"Submodules that are not at the recorded commit: {_names_text(moved)}")
        if self._untracked:
            notes.append(f"Sent although untracked: {_names_text(self._untracked)}")

        for reason, heading in _REASONS.items():
            paths = [path for path, why in self._left_out.items() if why == reason]
            if unsent := [path for path in paths if path not in self._files]:
                notes.append(f"{heading}: {_names_text(unsent)}")
        return tuple(notes)


def _is_private(mode: int) -> bool:
    """Return whether only its owner may read a file, or enter a folder."""
    if stat.S_ISDIR(mode):
        return not mode & (stat.S_IXGRP | stat.S_IXOTH)
    return stat.S_ISREG(mode) and not mode & (stat.S_IRGRP | stat.S_IROTH)


def _inodes_of(env_file: Path) -> set[tuple[int, int]]:
    """Return the devices and inodes of a file and, if it is a link, of the link's end."""
    try:
        statuses = env_file.lstat(), env_file.stat()
    except OSError as error:
        name = shown_path(env_file)
        raise Invalid(f"Cannot read {name} ({error.strerror}). Check --env-file.") from None
    return {(status.st_dev, status.st_ino) for status in statuses}


def end_of_link(link: bytes, target_of: Callable[[bytes], bytes | None]) -> bytes | None:
    """Follow a link as a machine would, since ".." after another link is not what it seems.

    Returns:
        The path with "/" after each part, or None if the way leaves the release or has no end.
    """
    reached = list[bytes]()
    remaining = link.split(b"/")[::-1]
    followed = 0
    while remaining:
        part = remaining.pop()
        if part == b"..":
            if not reached:
                return None
            reached.pop()
        elif part not in (b"", b"."):
            target = target_of(b"/".join((*reached, part)))
            if target is None:
                reached.append(part)
                continue

            followed += 1
            if target.startswith(b"/") or followed > _LINKS_FOLLOWED_MAX:
                return None
            remaining += target.split(b"/")[::-1]
    return b"".join(part + b"/" for part in reached)


def _names_text(paths: Collection[bytes]) -> str:
    """List some paths. The outermost come first, so that a large folder hides no stray file."""
    ordered = sorted(paths, key=lambda path: (path.count(b"/", 0, -1), path))
    text = ", ".join(map(shown_path, ordered[:_NAMES_SHOWN_MAX]))
    further = len(paths) - _NAMES_SHOWN_MAX
    return f"{text} and {further:,} more" if further > 0 else text


def _size_text(byte_count: int) -> str:
    for unit, shift in ("GiB", 30), ("MiB", 20), ("KiB", 10):
        if byte_count >> shift:
            return f"{byte_count / (1 << shift):.1f} {unit}"
    return f"{byte_count} B"
