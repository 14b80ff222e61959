"""Files for the owner alone, written whole or not at all."""

import os
import secrets
import ssl
import tempfile
from pathlib import Path
from typing import IO, Any


def create_private(path: Path, content: bytes) -> None:
    """Write a new file, durably; one that another process has created meanwhile stays."""
    temporary = _written(path, content)
    try:
        os.link(temporary, path)
    except FileExistsError:
        pass
    finally:
        temporary.unlink()
    _sync_names(path.parent)


def replace_private(path: Path, content: bytes) -> None:
    """Write a file, durably, in place of the one that may be there."""
    _written(path, content).replace(path)
    _sync_names(path.parent)


def load_chain(context: ssl.SSLContext, key: bytes, chain: bytes) -> None:
    """Give a context its key and certificates, as PEM.  OpenSSL takes them from a file alone."""
    with _file_in_memory() as file:
        file.write(key + b"\n" + chain)
        file.flush()
        name = file.name if isinstance(file.name, str) else f"/proc/self/fd/{file.name}"
        context.load_cert_chain(name, password="")  # or OpenSSL asks for one on the terminal


def _file_in_memory() -> IO[Any]:
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("waypost"), "wb")
    return tempfile.NamedTemporaryFile()


def _written(path: Path, content: bytes) -> Path:
    """A file beside ``path`` that has the content."""
    for folder in (path.parent.parent, path.parent):
        folder.mkdir(0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
    file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.write(file, content)
        os.fsync(file)
    finally:
        os.close(file)
    return temporary


def _sync_names(folder: Path) -> None:
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open or sync a directory
        return
    file = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(file)
    finally:
        os.close(file)
