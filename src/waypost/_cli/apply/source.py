"""Name the source of a configuration, so that all clones of a repository agree on it."""

import re
import socket
import subprocess
from pathlib import Path


def default_source(path: Path) -> str:
    """Return the repository and the path inside it, or else this machine and the absolute path."""
    path = path.resolve()
    directory, name = (path, "") if path.is_dir() else (path.parent, path.name)
    if remote := _git(directory, "config", "--get", "remote.origin.url"):
        inside = (_git(directory, "rev-parse", "--show-prefix") + name).removesuffix("/")
        return f"{_repository(remote)}:{inside}" if inside else _repository(remote)
    return f"{socket.gethostname()}:{path}"


def _repository(remote: str) -> str:
    """Return the same text for the SSH and the HTTPS address of a repository, without a token."""
    _, has_scheme, address = remote.rpartition("://")
    address = address.rpartition("@")[2].partition("?")[0]
    address = re.sub(r"^([^/:]*):\d*/" if has_scheme else r"^([^/:]*):/?", r"\1/", address)
    return address.rstrip("/").removesuffix(".git").lower()


def _git(directory: Path, *arguments: str) -> str:
    """Return the output of a Git command, or "" if it fails or Git is not installed."""
    # In a container, the checkout often belongs to another user. These commands run no hooks.
    command = ["git", "-c", "safe.directory=*", "-C", str(directory), *arguments]
    try:
        done = subprocess.run(
            command, capture_output=True, encoding="utf-8", errors="replace", check=True
        )
    except (OSError, subprocess.CalledProcessError):
        return ""
    return done.stdout.rstrip("\r\n")
