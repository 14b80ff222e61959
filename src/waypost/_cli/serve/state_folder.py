"""The data directory of a node that is started without ``--data-dir``."""

import contextlib
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

from waypost._base.net.ip import is_loopback
from waypost._base.os.files import create_directory
from waypost._base.os.terminal import warn
from waypost._base.protocol.member_names import validate_member_name
from waypost._server.cluster.data_directory import IDENTITY, member_identity
from waypost._server.cluster.node_config import DEFAULT_NAME
from waypost.errors import CorruptData, Invalid, StorageFailed

_USUAL_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")


def default_data_dir(host: str, port: int, name: str) -> str:
    """Create and return the directory for a port and a ``--name``, or warn and return ""."""
    try:
        directory = _choose(state_folder(), host, port, name)
    except RuntimeError:  # A container's user may have no home.
        problem = "This user has no home directory"
    else:
        try:
            # An empty registry must not take the place of a stored one. If the node cannot use
            # the files, it says why.
            if not os.path.lexists(directory / IDENTITY):
                _create(directory)
        except OSError as error:
            problem = f"Cannot write to {directory} ({error.strerror or error})"
        else:
            return str(directory)

    warn(
        f"{problem}, so data is stored in memory and is lost on restart. Pass --data-dir to store "
        "it on disk, or --in-memory if that is intended."
    )
    return ""


def state_folder() -> Path:
    """Return Waypost's folder for this user's state. Raise ``RuntimeError`` without a home."""
    if (base := Path(os.environ.get("XDG_STATE_HOME", ""))).is_absolute():
        return base / "waypost"
    if sys.platform == "win32":
        base = Path(os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local")
    elif sys.platform == "darwin":
        base = Path.home() / "Library" / "Application Support"
    else:
        base = Path.home() / ".local" / "state"
    return base.absolute() / "waypost"


def _choose(folder: Path, host: str, port: int, name: str) -> Path:
    """Return the port's directory, or a separate one for a node with another name.

    A node cannot be renamed. Its address and the host name are not part of the path, because they
    can change without the user's doing. The exception is an address such as 127.0.0.2, which serves
    to run several nodes on one port.
    """
    is_alias = is_loopback(host) and host not in _USUAL_LOOPBACK
    usual = folder / (f"{port}@{host}" if is_alias else str(port))
    if not name:
        return usual

    validate_member_name(name)
    own = folder / f"{usual.name}-{name}"
    if not os.path.lexists(own / IDENTITY):
        with contextlib.suppress(CorruptData, OSError):
            identity = member_identity(str(usual))
            if name == (identity.node if identity else DEFAULT_NAME):
                return usual
    return own


def _create(directory: Path) -> None:
    """Create a private directory, and raise ``OSError`` unless it can be written."""
    create_directory(directory)
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(b"\0")


def in_memory_hint(directory: str) -> str:
    """Return the sentences that end an error about the data in a default directory."""
    return f"The data is in {directory}. To start without it, pass --in-memory."


def is_about_stored_data(error: BaseException) -> bool:
    """Return True if a node without a data directory would not have had this error."""
    if isinstance(error, Invalid):
        return error.field == "data directory"
    return isinstance(error, CorruptData | StorageFailed | OSError)
