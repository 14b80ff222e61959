"""Make files and their names durable."""

import os
from pathlib import Path


def sync_to_disk(path: Path) -> None:
    """Sync the content of a file, or the names in a directory, to disk."""
    if not hasattr(os, "O_DIRECTORY") and path.is_dir():  # Windows cannot open a directory.
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
