"""Save and load the files that a deploy leaves on two machines, which later builds must read.

Run ``python -m tests.unit.deploy.sample`` before a release. A sample has only text files, so a link
has the suffix ``.link``, and a manifest is in hexadecimal digits with the suffix ``.hex``.
"""

import hashlib
import re
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

import waypost
from tests.support.paths import SAMPLES
from tests.unit.deploy.fleet import Fleet
from tests.unit.deploy.tables import database, job, service, timer, worker
from waypost._deploy import manifests
from waypost._deploy.on_machine import digests
from waypost._deploy.state import MachineState
from waypost._supervisor import standing

_RELEASES = "r1", "r2", "r3"


def load(sample: Path, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put a sample on the fleet's disks, with the paths that it would have there."""
    _hash_real_paths(fleet, monkeypatch)
    manifest_names = _manifest_names(Path("/"), fleet.folder)

    for file in sample.rglob("*"):
        if file.is_dir():
            continue

        relative = file.relative_to(sample)
        target = fleet.folder / relative
        target.parent.mkdir(parents=True, exist_ok=True)
        text = file.read_text()

        if file.suffix == ".link":
            target.with_suffix("").symlink_to(text)
        elif file.suffix == ".hex":
            target.with_name(manifest_names[file.stem]).write_bytes(bytes.fromhex(text))
        else:
            root = fleet.folder / relative.parts[0]
            text = text.replace("/srv/", f"{fleet.folder}/srv/")
            target.write_text(re.sub(r"/(etc|var/lib)/waypost-deploy/", rf"{root}\g<0>", text))


def _hash_real_paths(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the versions the names that they would have on a machine, whatever the test's folder."""

    def encode(definition: object) -> bytes:
        return msgspec.json.encode(definition).replace(bytes(fleet.folder), b"")

    library = SimpleNamespace(**vars(msgspec) | {"json": SimpleNamespace(encode=encode)})
    monkeypatch.setattr(digests, "msgspec", library)


def _save(fleet: Fleet, sample: Path) -> None:
    manifest_names = _manifest_names(fleet.folder, Path("/"))

    for file in fleet.folder.rglob("*"):
        if file.is_dir():
            continue

        target = sample / file.relative_to(fleet.folder)
        target.parent.mkdir(parents=True, exist_ok=True)

        if file.is_symlink():
            Path(f"{target}.link").write_text(str(file.readlink()))
        elif file.name in manifest_names:
            digits = file.read_bytes().hex("\n", -32)
            target.with_name(f"{manifest_names[file.name]}.hex").write_text(f"{digits}\n")
        else:
            target.write_text(_with_real_paths(file.read_text(), fleet))


def _with_real_paths(text: str, fleet: Fleet) -> str:
    for prefix in fleet.m1.root, fleet.m2.root, fleet.folder:
        text = text.replace(str(prefix), "")
    text = text.replace(sys.executable, "/opt/waypost/bin/python")
    return text.replace(f":{Path(sys.executable).parent}\n", ":/opt/waypost/bin\n")


def _manifest_names(old_root: Path, new_root: Path) -> dict[str, str]:
    """Return the new name of each manifest, which is the hash of its folder's path."""
    names = dict[str, str]()
    for release in _RELEASES:
        old = hashlib.sha256(bytes(old_root / "srv" / release))
        new = hashlib.sha256(bytes(new_root / "srv" / release))
        names[old.hexdigest()] = new.hexdigest()
    return names


def _deploy_releases(fleet: Fleet) -> None:
    """Deploy r1 on both machines and r2 without m2. Then let r3 be rejected."""
    tables = (
        database(command="true $PASSWORD"),
        job("migrate", version="1"),
        service("api", after=["migrate"], calls=["db"], replicas=2),
        worker("mail", volumes=["spool"], temporary=["tmp"]),
        timer("report", "all"),
    )
    for name in _RELEASES:
        mode = "faulty" if name == "r3" else ""
        folder = fleet.release(name, "".join(tables), "PASSWORD=sample\n", api=mode)
        (folder / "code.txt").write_text(f"The code of {name}\n")
        for path in "spool", "tmp":  # A sample cannot have an empty folder.
            (folder / path).mkdir()
            (folder / path / ".keep").touch()
    time.sleep(manifests._SETTLED_NS / 1e9)  # A manifest omits the times of newer files.

    assert fleet.deploy("r1"), fleet.output
    fleet.m2.cut_power()
    assert fleet.deploy("r2", "m1"), fleet.output
    assert not fleet.deploy("r3", "m1"), fleet.output


def _stop_report_on_m2(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the job on m2 learn that its machine was left out."""
    assert fleet.registry.record is not None
    version = fleet.registry.record.programs["report"].retired["m2"].version
    confirmation = MachineState(fleet.m2.root, "shop").confirmation("report", version)
    assert confirmation is not None

    cache = fleet.m2.root / "var/cache/shop-report"
    cache.mkdir(parents=True)
    monkeypatch.setenv("CACHE_DIRECTORY", str(cache))
    standing._remember(standing._StopOrder(confirmation, "left out"))


def _write_sample(sample: Path) -> None:
    if sample.exists():
        sys.exit(f"{sample} exists, and a sample never changes. Raise the version first.")

    with tempfile.TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as monkeypatch:
        fleet = Fleet(Path(temporary).resolve(), monkeypatch)
        _hash_real_paths(fleet, monkeypatch)
        _deploy_releases(fleet)
        _stop_report_on_m2(fleet, monkeypatch)

        _save(fleet, sample)


if __name__ == "__main__":
    _write_sample(SAMPLES / f"deploy-{waypost.__version__}")
