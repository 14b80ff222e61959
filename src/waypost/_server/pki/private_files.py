"""Atomically write files that only their owner can read."""

import os
import secrets
from pathlib import Path

from waypost._base.os.files import create_directory, open_file, sync_file, sync_to_disk, write_at


def create_private(path: Path, content: bytes) -> None:
    """Create a file and sync it to disk. If the file already exists, leave it unchanged."""
    temporary = _write_temporary(path, content)
    try:
        os.link(temporary, path)
    except FileExistsError:
        pass
    finally:
        temporary.unlink()
    sync_to_disk(path.parent)


def replace_private(path: Path, content: bytes) -> None:
    """Atomically write a file and sync it to disk, replacing any existing file."""
    _write_temporary(path, content).replace(path)
    sync_to_disk(path.parent)


def _write_temporary(path: Path, content: bytes) -> Path:
    """Write the content to a temporary file next to ``path``, sync it, and return its path."""
    for folder in (path.parent.parent, path.parent):
        create_directory(folder)

    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
    file = open_file(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    try:
        write_at(file, (content,), 0)
        sync_file(file)
    except OSError:
        temporary.unlink()
        raise
    finally:
        os.close(file)
    return temporary
