"""Chooses the files of a project that make up a release."""

from pathlib import Path
from typing import Literal, NamedTuple

import msgspec


class File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file or a symbolic link of a release."""

    path: bytes
    """The path in the project's folder, with "/" between its parts."""
    kind: Literal["file", "executable", "link"]
    digest: bytes
    """The SHA-256 of the contents, or of ``b"link to "`` and the target."""
    size: int
    """The length of the contents or of the target, in bytes."""


class Selection(NamedTuple):
    """The files of a release, and how they were chosen."""

    folder: Path
    files: list[File]
    """The files, sorted by path."""
    digest: str
    """The hexadecimal SHA-256 of the files' paths, kinds and digests."""
    commit: str
    """A text such as "3f9a1c2" or "3f9a1c2 with changes", or "" without a commit."""
