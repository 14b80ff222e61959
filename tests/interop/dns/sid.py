"""Unpack programs and their libraries from Debian unstable, without installing them.

Debian unstable offers only the latest version of a package, so no version is pinned. Downloads are
cached.
"""

import subprocess
from functools import partial
from pathlib import Path

from tests.support.downloads import cached

_SOURCE = "http://deb.debian.org/debian sid main"
_KEYS = "/usr/share/keyrings/debian-archive-keyring.gpg"


def current(package: str, program: str) -> list[str]:
    """Return the command that runs a package's program."""
    place = cached((package, _SOURCE), partial(_fetch, package))
    (loader,) = place.glob("usr/lib/*-linux-gnu*/ld-linux*")
    libraries = f"{loader.parent}:{loader.parent}/systemd"
    return [str(loader), "--library-path", libraries, str(place / program)]


def _fetch(package: str, place: Path) -> None:
    """Unpack a package and its dependencies, without changing the system's apt state."""
    apt = place / "apt"
    for each in ("state/lists/partial", "cache/archives/partial"):
        (apt / each).mkdir(parents=True)
    (apt / "status").touch()
    (apt / "sources.list").write_text(f"deb [signed-by={_KEYS}] {_SOURCE}\n")
    options = {
        "Dir::Etc::SourceList": apt / "sources.list",
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State": apt / "state",
        "Dir::State::Status": apt / "status",
        "Dir::Cache": apt / "cache",
        "APT::Sandbox::User": "root",
    }
    command = ["apt-get", "-qq", "-y", *(f"-o{name}={value}" for name, value in options.items())]
    for words in (["update"], ["install", "--download-only", "--no-install-recommends", package]):
        subprocess.run([*command, *words], check=True, timeout=600)
    for archive in (apt / "cache/archives").glob("*.deb"):
        subprocess.run(["dpkg-deb", "-x", str(archive), str(place)], check=True)
    subprocess.run(["rm", "-r", str(apt)], check=True)
