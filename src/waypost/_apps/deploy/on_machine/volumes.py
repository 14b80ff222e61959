"""The writable folders that a unit mounts over paths of its read-only release.

The paths under a table's key ``volumes`` outlive releases, and programs can share them. Those under
``temporary`` belong to one replica.

Programs that share a volume run as one user. A common group would not be enough, because programs
create files with mode 600, which only their user can read. That user belongs to the volume instead
of a program, so no file changes its owner when a program joins or leaves, or in a rollback. If a
program names several volumes, they all need the same user (``linked_volumes``).

A program controls everything inside these folders, and could plant a symbolic link to a file of the
system. This module runs as root, so it never reads or writes a file inside them. It only tests
whether a name exists, and runs ``chown`` and ``rm`` with options that follow no link. Each folder
is directly below one that only root can enter, and is filled before any unit mounts it. It gets
only those files of the release that its programs can read there.
"""

import hashlib
import os
import stat
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy import units
from waypost._apps.deploy.on_machine import env_files
from waypost._apps.deploy.on_machine.readable_copy import Reader, copy_readable
from waypost._apps.deploy.on_machine.survey import ReleaseFolder
from waypost._apps.deploy.state import STATE_NAME
from waypost._apps.file.programs import FileProgram, keys_and_paths, linked_volumes, overlap
from waypost._base.os.files import create_directory, sync_to_disk
from waypost._base.os.terminal import visible
from waypost.errors import Rejected

# How much of the application's name fits into the 31 characters of a volume's user name.
_SOURCE_CHARS: Final = 18

# The number of hash digits in a volume's user name. A collision with another application ends the
# deploy.
_HASH_DIGITS: Final = 8

# The files with which a repository keeps an empty folder, and which a new volume inherits.
_PLACEHOLDERS: Final = frozenset({".keep", ".gitkeep", ".gitignore"})
# The name of a folder while it is filled. No path and no unit has this name.
_UNFINISHED: Final = "@unfinished"


class Volumes:
    """The volumes and the temporary paths of one release, on a machine below ``root``.

    A volume's user is stored in a file outside the volume. That user normally also owns the
    volume's folder, but a folder that was restored from a backup can belong to anybody.
    """

    def __init__(self, release: ReleaseFolder, root: Path) -> None:
        self._release = release
        self._root = root

        private = root / "var/lib" / STATE_NAME / release.source
        self._temporary = private / "temporary"
        # The folder with one file for each volume, which holds the name of its user.
        self._users = private / "volume-users"

    # Reading

    def check(self) -> None:
        """Raise ``Invalid`` if a program's paths cannot be mounted, or have no common user."""
        for name, program in self._release.programs.items():
            for key, path in keys_and_paths(program.table):
                _check_mount_point(program, key, self._release.path, path)
                _refuse_env_files(program, key, self._release.path, path)
            self._check_nesting(program)
            self.user_of(name)  # This raises an error if the volumes have different users.

    def missing(self, name: str) -> tuple[str, ...]:
        """Return those volumes of a program that have no folder on this machine."""
        paths = self._release.programs[name].table.volumes
        return tuple(path for path in paths if not self._folder_of(path).is_dir())

    def unused(self) -> tuple[str, ...]:
        """Return the folder names of the volumes with files that no program names here."""
        named = {self._folder_of(path) for path in self._volumes_on_this_machine()}
        folders = set(self._folder_of("").glob("*")) - named
        return tuple(sorted(folder.name for folder in folders if _holds_files(folder)))

    def user_of(self, name: str) -> str:
        """Return the user of a program's volumes, or "" if it has none.

        Raises:
            Invalid: The release links volumes that have different users.
        """
        program = self._release.programs[name]
        if not program.table.volumes:
            return ""

        # Programs on other machines link volumes too, so look at the whole configuration.
        all_tables = [other.table for other in self._release.configuration.programs.values()]
        linked = linked_volumes(program.table.volumes, all_tables)

        paths = [path for path in self._volumes_on_this_machine() if path in linked]
        stored_users = {self._stored_user_of(path) for path in paths}
        stored_users.discard("")  # A new volume has no stored user.

        # Normally, a stored user already owns the folders.
        owner = self._stored_user_with_folders(program, paths, stored_users)
        if owner:
            return owner
        # The folders are missing, or were restored with another owner. Any stored user will do.
        if stored_users:
            return min(stored_users)
        # All of the volumes are new on this machine.
        return self._new_user(linked[0])

    def _stored_user_with_folders(
        self, program: FileProgram, paths: list[str], stored_users: set[str]
    ) -> str:
        """Return the stored user that owns a folder of these volumes, or "" if none does.

        Raises:
            Invalid: Several stored users own such a folder.
        """
        paths_by_owner = dict[str, str]()
        for path in paths:
            owner = host.owner_of(self._folder_of(path))
            if owner in stored_users:
                paths_by_owner[owner] = path

        if len(paths_by_owner) > 1:
            # A new owner would lock out the programs that are running.
            user, other_user = list(paths_by_owner)[:2]
            first = paths_by_owner[user]
            other = paths_by_owner[other_user]
            raise program.invalid(
                "volumes",
                f"{first} and {other} have different users, but now need the same one. Stop the "
                f"programs that use {other}, run 'chown -hR {user}: {self._folder_of(other)}', "
                "and deploy again.",
            )
        return next(iter(paths_by_owner), "")

    def mounts_of(self, name: str, unit: str, runs_from: Path) -> dict[str, str]:
        """Return the folder that a replica sees in place of each writable path.

        ``runs_from`` is the release folder in which the replica runs. That is an earlier release
        than this object's if the deploy only scales or restarts the program.
        """
        table = self._release.programs[name].table

        mounts = dict[str, str]()
        for path in table.volumes:
            mounts[str(runs_from / path)] = str(self._folder_of(path))
        for path in table.temporary:
            mounts[str(runs_from / path)] = str(self._temporary_folder_of(unit, path))
        return mounts

    def hidden_files(self) -> list[str]:
        """Return the release's files and folders below a volume's path that the volume lacks."""
        hidden = list[str]()
        unreadable = {path.removesuffix("/") for path in self.unreadable_files()}
        for path in self._volumes_on_this_machine():
            if visible(path) in unreadable:
                continue
            shipped = self._release.path / path
            for entry in sorted(shipped.glob("[!.]*")):  # A file such as .keep does not matter.
                if not os.path.lexists(self._folder_of(path) / entry.name):
                    hidden.append(visible(f"{path}/{entry.name}"))
        return [path for path in hidden if path not in unreadable]

    def unreadable_files(self) -> list[str]:
        """Return the paths that a volume or a temporary folder lacks, because they are private."""
        release = self._release.path
        unreadable = set[str]()
        for name, program in self._release.programs.items():
            for path in program.table.temporary:
                unreadable.update(_copy(release, path, self._reader_of([name]), None))

        for path in self._volumes_on_this_machine():
            for left_out in _copy(release, path, self._reader_of_volume(path), None):
                in_volume = self._folder_of(path) / Path(left_out).relative_to(path)
                # An admin may have put the file there. A private folder is created without files.
                is_folder = left_out.endswith("/")
                if not (_holds_files(in_volume) if is_folder else os.path.lexists(in_volume)):
                    unreadable.add(left_out)
        return sorted(visible(path) for path in unreadable if Path(path).name not in _PLACEHOLDERS)

    # Changing

    def create(self) -> None:
        """Create the missing volumes and their users, and adopt those that a team has restored."""
        for name, program in self._release.programs.items():
            user = self.user_of(name)
            for path in program.table.volumes:
                self._provide(path, user)

    def prepare_replica(self, name: str, unit: str, runs_from: Path) -> None:
        """Create the mount points and the temporary folders of a replica, unless they exist.

        ``runs_from`` is the release folder in which the replica runs, as in ``mounts_of``.
        """
        table = self._release.programs[name].table
        user = self.user_of(name) or units.account_of(self._release.source, name)

        for path in table.volumes:
            create_mount_point(runs_from, path)

        for path in table.temporary:
            folder = self._temporary_folder_of(unit, path)
            if not folder.is_dir():
                folder.parent.mkdir(0o700, parents=True, exist_ok=True)
                _create_copy(runs_from, path, folder, user, self._reader_of([name]))

    def keep_temporary_of(self, unit_names: Collection[str]) -> None:
        """Delete the temporary folders of all other units."""
        for folder in self._temporary.glob("*"):
            if folder.name not in unit_names:
                _delete(folder)

    def _provide(self, path: str, user: str) -> None:
        """Store a volume's user, and create its folder or give the existing one to that user."""
        host.ensure_user(user, f"volumes of {self._release.source}", str(units.cache_folder(user)))
        create_directory(self._users)
        host.write_file(self._users / units.folder_name_of(path), user, 0o600)

        folder = self._folder_of(path)
        all_volumes = folder.parent.parent
        create_directory(all_volumes)
        all_volumes.chmod(0o700)  # A restore may have created it.
        create_directory(folder.parent)

        if not folder.is_dir():
            _create_copy(self._release.path, path, folder, user, self._reader_of_volume(path))
        elif host.owner_of(folder) != user:
            _hand_over(folder.resolve(), user)  # Only root can have put a link here.

    def _reader_of_volume(self, path: str) -> Reader:
        programs = self._release.programs
        return self._reader_of([name for name in programs if path in programs[name].table.volumes])

    def _reader_of(self, names: Sequence[str]) -> Reader:
        """Return the rights that some programs with the same user have in common."""
        account = units.account_of(self._release.source, names[0])
        own_groups = [account] if len(names) == 1 else []
        return Reader.of(self.user_of(names[0]) or account, own_groups)

    def _check_nesting(self, program: FileProgram) -> None:
        for path in program.table.volumes:
            for other in self._volumes_on_this_machine():
                if path != other and overlap(path, other):
                    raise program.invalid(
                        "volumes",
                        f"{path!r} overlaps with another program's volume {other!r}, but they "
                        "would not share any file. Name the same path in both.",
                    )

    def _volumes_on_this_machine(self) -> list[str]:
        """Return the volumes of the programs that the release places on this machine."""
        paths = set[str]()
        for program in self._release.programs.values():
            paths.update(program.table.volumes)
        return sorted(paths)

    def _folder_of(self, path: str) -> Path:
        return self._root / units.volume_folder(self._release.source, path).relative_to("/")

    def _temporary_folder_of(self, unit: str, path: str) -> Path:
        return self._temporary / unit / units.folder_name_of(path)

    def _stored_user_of(self, path: str) -> str:
        file = self._users / units.folder_name_of(path)
        return file.read_text("utf-8") if file.exists() else ""

    def _new_user(self, path: str) -> str:
        source = self._release.source
        digest = hashlib.sha256(f"{source}/{path}".encode()).hexdigest()
        return f"{source[:_SOURCE_CHARS]}-vol-{digest[:_HASH_DIGITS]}"


def _holds_files(volume: Path) -> bool:
    # The walk reads only names, and follows no link.
    return any(set(names) - _PLACEHOLDERS for _, _, names in os.walk(volume))


def _check_mount_point(program: FileProgram, key: str, release: Path, path: str) -> None:
    """Raise ``Invalid`` if a path could lead out of the release. systemd follows its links."""
    folder = release
    for name in path.split("/"):
        if folder.stat().st_mode & stat.S_IWOTH:
            raise program.invalid(key, f"Every user can change {folder}. Run 'chmod o-w {folder}'.")

        folder /= name
        if not os.path.lexists(folder):
            return
        if not stat.S_ISDIR(folder.lstat().st_mode):
            raise program.invalid(key, f"{folder} is a link or a file. Replace it with a folder.")


def _refuse_env_files(program: FileProgram, key: str, release: Path, path: str) -> None:
    """Raise ``Invalid`` if the release keeps the contents of a ``.env`` file in a writable path.

    For example, ``.env`` may be a symbolic link to ``storage/secrets``. The volume ``storage``
    would begin with a copy of that file, which contains the secrets of all programs.
    """
    env_links = env_files.stored_below(release, path)
    if env_links:
        raise program.invalid(
            key,
            f"{env_links[0]} is a link into {path}, so the program would get all its secrets. Move "
            "the file to the place of the link.",
        )


def create_mount_point(release: Path, path: str) -> None:
    """Create the missing folders of a path in a release, without following any link.

    This does not count as a change of the release, because its manifest lists only files.
    """
    if sys.platform == "win32":
        raise NotImplementedError

    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
    descriptors = [os.open(release, flags)]
    try:
        for name in path.split("/"):
            parent = descriptors[-1]
            is_missing = name not in os.listdir(parent)  # noqa: PTH208
            if is_missing:
                os.mkdir(name, dir_fd=parent)
            descriptors.append(os.open(name, flags, dir_fd=parent))

            if is_missing:  # The owner of the release must remain able to delete it.
                status = os.fstat(parent)
                os.fchown(descriptors[-1], status.st_uid, status.st_gid)
                os.fchmod(descriptors[-1], 0o755)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _create_copy(release: Path, path: str, folder: Path, user: str, reader: Reader) -> None:
    """Create a user's folder with the readable files that its mount will hide, atomically."""
    unfinished = folder.with_name(_UNFINISHED)
    _delete(unfinished)
    unfinished.mkdir()

    create_mount_point(release, path)
    _copy(release, path, reader, unfinished)
    _hand_over(unfinished, user)

    host.run("sync", "--file-system", unfinished)
    unfinished.rename(folder)
    sync_to_disk(folder.parent)


def _copy(release: Path, path: str, reader: Reader, target: Path | None) -> list[str]:
    try:
        return copy_readable(release, path, reader, target)
    except OSError as error:
        raise Rejected(
            f"Cannot copy {release / path} ({error.strerror}). Fix that, and try again."
        ) from None


def _hand_over(folder: Path, user: str) -> None:
    # chown changes the folder itself last, so the next deploy repeats an interrupted run.
    host.run("chown", "-hRP", "--", f"{user}:", folder)


def _delete(folder: Path) -> None:
    if folder.exists():
        host.delete_tree(folder, check=False)  # The next deploy retries after a failure.
