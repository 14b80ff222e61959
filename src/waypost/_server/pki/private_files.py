"""Atomically write files that only their owner can read."""

import os
import secrets
import ssl
import tempfile
from pathlib import Path
from typing import IO, Any

from waypost._protocol.files import sync_to_disk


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


def load_chain(context: ssl.SSLContext, key: bytes, chain: bytes) -> None:
    """Load a PEM-encoded key and certificate chain into a TLS context.

    Python's ``ssl`` module can only load keys from a file. An in-memory file is used where
    possible, so that the key is not written to disk.
    """
    with _file_in_memory() as file:
        file.write(key + b"\n" + chain)
        file.flush()
        name = file.name if isinstance(file.name, str) else f"/proc/self/fd/{file.name}"
        context.load_cert_chain(name, password="")  # Keep OpenSSL from prompting for a password.


def _file_in_memory() -> IO[Any]:
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("waypost"), "wb")
    return tempfile.NamedTemporaryFile()


def _write_temporary(path: Path, content: bytes) -> Path:
    """Write the content to a temporary file next to ``path``, sync it, and return its path."""
    for folder in (path.parent.parent, path.parent):
        folder.mkdir(0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
    file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.write(file, content)
        os.fsync(file)
    except OSError:
        temporary.unlink()
        raise
    finally:
        os.close(file)
    return temporary
