"""A node's data directory: its identity file, the checks before a start, and the watch on its log.

The identity file has the cluster id, the node id and the node name. It is written atomically,
before any other data. Its last field is a checksum of the bytes before that field. A file without a
checksum is accepted, so that it can be recreated by hand.

The module that reads a file checks its content. ``check_data_files`` finds the faults that are
common to all files, so that each of them produces one error that names the file and the fix.
"""

import asyncio
import errno
import os
import re
import secrets
import stat
import sys
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from fnmatch import fnmatch
from itertools import islice
from pathlib import Path
from typing import Final
lazy import pwd

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import LOCK_NAME, Disk, ReadOnlyDisk, RealDisk
from waypost._server.pki.node_keys import KEYS
from waypost._server.registry.audit.trail import FOLDER as AUDIT
from waypost.errors import CorruptData, Invalid, StorageFailed, unsupported_format

IDENTITY: Final = "identity.json"

# The format of the directory. Lower numbers belong to builds that were never released.
FORMAT: Final = 3

_CHECKSUM: Final = re.compile(rb',"checksum":(\d{1,10})}\Z')

_SEGMENTS: Final = "wal-*.log"
_LOG_AND_SNAPSHOTS: Final = (_SEGMENTS, "snap-*.snap")
_FILES: Final = (
    *_LOG_AND_SNAPSHOTS,
    "wal-*.tmp",
    "snap-*.tmp",
    "newest-wal-*",
    f"{IDENTITY}*",
    LOCK_NAME,
)
_FOLDER_FILES: Final = {
    KEYS: ("*-secret", "staged-*", "node.pem"),
    AUDIT: ("*.jsonl",),
    f"{AUDIT}/access": ("*.jsonl",),
}
_NO_FILE_TYPE: Final = 0  # A file mode that is neither a directory nor a regular file.

# The errors of a link that leads nowhere. Any other error of `stat` may pass by itself.
_BAD_LINK_ERRORS: Final = errno.ELOOP, errno.ENOTDIR, errno.EACCES, errno.ENAMETOOLONG

# The number of files searched for another registry, so that a large tree cannot delay a start.
_SEARCHED_MAX: Final = 10_000

# The interval between checks. Each one wakes a thread, which is costly for an idle node.
CHECK_EVERY_S: Final = 1.0

_MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)


class DirectoryIdentity(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT

    # The cluster id as 16 hexadecimal digits, or empty until the node has found its cluster.
    cluster: str

    node: str

    # The node id, which is generated randomly for each new data directory. A node whose data
    # directory was wiped is therefore treated as a new node.
    nid: int

    epoch: Epoch | None = None  # The epoch in which this node joined or bootstrapped.

    # The address of each node by node id, at the time when this node joined the cluster. The
    # addresses are stored separately from `epoch`, because the epoch of a single-node cluster
    # contains no address.
    addresses: dict[int, str] = {}

    # Whether the node has peers. If so, a damaged log can be repaired from the peers' logs.
    has_peers: bool = False

    # True if the node must not serve clients until the new registry has enabled authentication. It
    # is set if this node created a secured registry, or joined it before that first step.
    bootstraps_secured: bool = False

    initial_version: int = 0  # The first cluster version if this node created the cluster, else 0.
    is_restored: bool = False  # True if the directory was created from a backup.

    # The fingerprint of the cluster secret at the last start, or empty if there was no secret.
    fingerprint: str = ""

    # The host of another cluster that expects its own member at this address, or else empty. If it
    # is set, the node refuses to start, because it would be a second registry.
    claimed_by: str = ""


def generate_nid() -> int:
    return secrets.randbelow((1 << 32) - 1) + 1


def read_identity(disk: Disk, directory: str) -> DirectoryIdentity | None:
    """Read the identity file. Return None if it does not exist."""
    if IDENTITY not in disk.names():
        return None

    file = disk.open(IDENTITY)
    try:
        content = disk.read(file, 0, 1 << 20)
        checksum = _CHECKSUM.search(content)
        if checksum and int(checksum[1]) != zlib.crc32(content[: checksum.start()]):
            raise unreadable_identity(directory, "it does not match its checksum")
        identity = msgspec.json.decode(content, type=DirectoryIdentity)
        int(identity.cluster or "0", 16)  # Raises ValueError unless the id is hexadecimal.
    except (ValueError, *UNDECODABLE) as error:
        raise unreadable_identity(directory, str(error)) from None
    finally:
        disk.close(file)

    if identity.format != FORMAT:
        raise unsupported_format(f"The data directory {directory}", identity.format, FORMAT)
    return identity


def unreadable_identity(directory: str, why: str) -> CorruptData:
    return CorruptData(
        f"{directory}/{IDENTITY} cannot be used ({why}). Restore it from a backup, or recreate it "
        f'as {{"format": {FORMAT}, "cluster": "<16 hex digits>", "node": "<name>", "nid": '
        f"<number>}}. 'waypost snapshot inspect {directory} --json' shows the values for "
        "'cluster' and 'nid' in its fields 'cluster' and 'node'."
    )


def member_identity(directory: str) -> DirectoryIdentity | None:
    """Return the identity of a data directory, or None unless it already belongs to a cluster."""
    if not directory or not (Path(directory) / IDENTITY).exists():
        return None
    identity = read_identity(ReadOnlyDisk(Path(directory)), directory)
    return identity if identity is not None and identity.cluster else None


def write_identity(disk: Disk, identity: DirectoryIdentity) -> None:
    """Write the identity file atomically and sync it to disk."""
    temporary = f"{IDENTITY}.tmp"
    if temporary in disk.names():
        disk.unlink(temporary)  # Left over from an interrupted write.

    file = disk.create(temporary, 0)
    fields = msgspec.json.encode(identity).removesuffix(b"}")
    try:
        disk.write(file, [fields, b',"checksum":%d}' % zlib.crc32(fields)], 0)
        disk.sync(file)
    finally:
        disk.close(file)

    disk.rename(temporary, IDENTITY)
    disk.sync_names()


def check_data_files(data_dir: str) -> None:
    """Check that the files of a data directory can be opened, or that it may be created.

    Raises:
        CorruptData: A file has the wrong type or permissions, or the identity file is missing.
        Invalid: The directory is new, and is inside or around another data directory.
        StorageFailed: The system cannot examine a file at the moment.
    """
    root = Path(data_dir)
    if not os.path.lexists(root / IDENTITY):
        check_not_nested(root)
    if not root.is_dir():
        return

    _check(root, root, is_folder=True)
    for path in _matching(root, _FILES):
        _check(root, path, is_folder=False)

    for folder, patterns in _FOLDER_FILES.items():
        if os.path.lexists(root / folder):
            _check(root, root / folder, is_folder=True)
            for path in _matching(root / folder, patterns):
                _check(root, path, is_folder=False)

    if any(_matching(root, _LOG_AND_SNAPSHOTS)) and not (root / IDENTITY).exists():
        raise unreadable_identity(data_dir, "it is missing")


def check_not_nested(new: Path) -> None:
    """Raise ``Invalid`` if a new data directory would be inside or around an existing one.

    Such a path is usually meant to be the existing one, whose clients would find an empty registry.
    """
    root = Path(os.path.realpath(new))
    for other in (*root.parents, *islice(_descendants(root), _SEARCHED_MAX)):
        if _is_data_dir(other):
            raise Invalid(
                f"Cannot create a registry in {new}, because {other} already holds the data of "
                f"one. Use {other} to keep that registry, or choose a directory that is neither "
                "inside nor around it.",
                field="data directory",
            )


def _descendants(root: Path) -> Iterator[Path]:
    """Yield the paths below a directory, nearest first."""
    folders = [root]
    for folder in folders:  # The loop also visits the folders that it appends.
        with suppress(OSError):  # A volume's lost+found is not readable.
            for path in folder.iterdir():
                yield path
                if not path.is_symlink() and path.is_dir():
                    folders.append(path)


def _is_data_dir(path: Path) -> bool:
    with suppress(OSError):
        # Other programs also name a file identity.json.
        return (path / IDENTITY).exists() and any(_matching(path, (*_LOG_AND_SNAPSHOTS, LOCK_NAME)))
    return False


def _matching(folder: Path, patterns: tuple[str, ...]) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if any(fnmatch(path.name, pattern) for pattern in patterns):
            yield path


def _check(root: Path, path: Path, *, is_folder: bool) -> None:
    """Raise ``CorruptData`` if a path has the wrong type, or if this process may not use it."""
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        if not path.is_symlink():
            return  # A node that is still running here has deleted the file.
        mode = _NO_FILE_TYPE  # The link is broken.
    except OSError as error:
        if error.errno not in _BAD_LINK_ERRORS:
            raise StorageFailed(
                f"Cannot examine {path} ({error.strerror}). Check the disk and the free memory, "
                "and restart the node."
            ) from error
        mode = _NO_FILE_TYPE

    has_right_type = stat.S_ISDIR(mode) if is_folder else stat.S_ISREG(mode)
    if not has_right_type:
        raise CorruptData(
            f"{path} is not a {'directory' if is_folder else 'regular file'}. Move it away, and "
            "restore the original from a backup if you have one."
        )

    _check_permissions(root, path, is_folder=is_folder)


def _check_permissions(root: Path, path: Path, *, is_folder: bool) -> None:
    """Raise ``CorruptData`` unless this process may read a file, or use a directory."""
    if sys.platform == "win32":  # There, os.access ignores the permissions.
        return

    needs = (os.R_OK | os.X_OK) if is_folder else os.R_OK
    # A node can serve reads from a read-only file system, which no permission would make writable.
    if is_folder and not os.statvfs(path).f_flag & os.ST_RDONLY:
        needs |= os.W_OK
    if os.access(path, needs):
        return

    owner = _user_name(path.stat().st_uid)
    user = _user_name(os.geteuid())
    if owner != user:
        raise CorruptData(
            f"{path} belongs to the user {owner}, but this node runs as {user}. Run "
            f"'chown -R {user} {root}' as root."
        )
    raise CorruptData(
        f"The permissions of {path} do not allow this node to use it. Run "
        f"'chmod {700 if is_folder else 600} {path}'."
    )


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # The user of a container often has no name.
        return str(uid)


class WatchedDisk(RealDisk):
    """A data directory that notices when its log segments are deleted, moved or replaced.

    Writes to a deleted file succeed for as long as the file is open, so the node would otherwise
    keep acknowledging writes that no restart can recover. A periodic check is enough. A check after
    each write would save nothing, because the deletion also destroys the writes that preceded it.
    """

    def __init__(self, root: str) -> None:
        super().__init__(root)
        # A deployment may remove the working directory or a symbolic link without harming the data.
        self._path = Path(root).resolve()
        self._is_shut = threading.Event()
        # A name is added after its file appears and removed before its file disappears, so the
        # checking thread needs no lock.
        self._segments = {name for name in self.names() if fnmatch(name, _SEGMENTS)}

        # The name and inode number of the segment that is being written. The name is "" until one
        # is created. Only this segment is also compared by inode, because some file systems keep an
        # inode number only while the file is open.
        self._active: tuple[str, int] = "", 0

    def rename(self, old: str, new: str) -> None:
        self._segments.discard(old)
        super().rename(old, new)
        if fnmatch(new, _SEGMENTS):
            self._active = new, os.stat(self._prefix + new, dir_fd=self._dir_fd).st_ino
            self._segments.add(new)

    def unlink(self, name: str) -> None:
        self._segments.discard(name)
        super().unlink(name)

    def shut(self) -> None:
        self._is_shut.set()
        super().shut()

    def watch(self, on_lost: Callable[[Path], None]) -> None:
        """Call ``on_lost`` on the event loop, at most once, with the path of a lost segment."""
        loop = asyncio.get_running_loop()

        def report(name: str) -> None:
            if not self._is_shut.is_set():
                on_lost(self._path / name)

        def run() -> None:
            while not self._is_shut.wait(CHECK_EVERY_S) and not loop.is_closed():
                name = self.lost_segment()
                if name:
                    loop.call_soon_threadsafe(report, name)
                    return

        # Use a thread, because ``stat`` blocks while a network file system hangs.
        threading.Thread(target=run, name="waypost-files", daemon=True).start()

    def lost_segment(self) -> str:
        """Return the name of a segment that another program has removed, or "" if there is none."""
        for name in self._segments.copy():
            active, inode = self._active
            try:
                status = (self._path / name).stat()
                is_lost = name == active and status.st_ino != inode
            except OSError as error:
                is_lost = error.errno in _MISSING
            # Check the set again, because this node may have deleted the segment in the meantime.
            if is_lost and name in self._segments:
                return name
        return ""
