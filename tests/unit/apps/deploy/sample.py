"""Save and load the files that a deploy leaves on two machines, which later builds must read.

Run ``python -m tests.unit.apps.deploy.sample`` before a release. A sample has only text files, so a
link has the suffix ``.link``, and a manifest is in hexadecimal digits with the suffix ``.hex``.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import pytest

import waypost
from tests.support.paths import SAMPLES
from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import SLOW_S
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from tests.unit.apps.deploy.team import Team
from waypost._apps.deploy import manifests
from waypost._apps.deploy.connection import Lost
from waypost._apps.deploy.on_machine import digests, migration, neighbors
from waypost._apps.deploy.shipping.receiver import Receiver
from waypost._apps.deploy.state import MachineState
from waypost._apps.run import standing

_RELEASES = "r1", "r2", "r3"
_SHIPPED = "/var/lib/waypost-releases"
"""A ``Team`` has this folder in each machine's ``releases``, and calls it by one common path."""
FORMAT_1_PROGRAMS = "api", "cleanup", "db", "mail", "migrate", "report", "seed"


def load(sample: Path, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put a sample on the fleet's disks, with the paths that it would have there."""
    _hash_real_paths(fleet, monkeypatch)
    manifest_names = _manifest_names(Path("/"), fleet.folder)

    for file in sample.rglob("*"):
        if file.is_dir():
            continue

        relative = file.relative_to(sample)
        target = fleet.folder / relative.as_posix().replace(_SHIPPED, "/releases")
        target.parent.mkdir(parents=True, exist_ok=True)
        text = file.read_text()

        if file.suffix == ".link":
            target.with_suffix("").symlink_to(text)
        elif file.suffix == ".hex":
            name, data = _moved(file.stem, bytes.fromhex(text), _SHIPPED, _common_path(fleet))
            target.with_name(manifest_names.get(name, name)).write_bytes(data)
        else:
            root = fleet.folder / relative.parts[0]
            text = text.replace("/srv/", f"{fleet.folder}/srv/")
            text = text.replace(_SHIPPED, _common_path(fleet))
            target.write_text(re.sub(r"/(etc|var/lib)/waypost-deploy/", rf"{root}\g<0>", text))


def boot_format_1(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the sample of format 1, whose user has moved the key ``run.mtls``."""
    load(SAMPLES / "deploy-09805811", fleet, monkeypatch)
    for file in fleet.folder.glob("srv/*/services.toml"):
        file.write_text(file.read_text().replace("db.run.mtls = true", 'db.mtls = "optional"'))

    fleet.m2.grants = FORMAT_1_PROGRAMS
    for host in fleet.hosts.values():
        for name in FORMAT_1_PROGRAMS:
            host.users[f"shop-{name}"] = (f"{name} of shop", f"/var/cache/shop-{name}")
            fleet.registry.tokens[name, host.name] = "token"
        for target in host.units.glob("*.target"):
            os.utime(target)  # The folders were there before their deploys.
        host.boot()

    (fleet.m1.root / "var/lib/shop-db").mkdir()
    monkeypatch.setattr(migration, "listening_process", {20_000: 1}.get)
    fleet.now_s = 100.0


def _common_path(fleet: Fleet) -> str:
    return str(fleet.folder / "releases")


def _moved(name: str, data: bytes, old: str, new: str) -> tuple[str, bytes]:
    """Return a manifest's name and bytes after the shipped releases have moved to another path."""
    fields = msgspec.msgpack.decode(zlib.decompress(data))
    if not fields.get("shipped_folder"):
        return name, data

    folder = fields["shipped_folder"].replace(old.encode(), new.encode())
    encoded = msgspec.msgpack.encode(fields | {"shipped_folder": folder})
    return hashlib.sha256(folder).hexdigest(), zlib.compress(encoded, zlib.Z_BEST_SPEED)


def _hash_real_paths(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the versions the names that they would have on a machine, whatever the test's folder."""

    def encode(definition: object) -> bytes:
        encoded = msgspec.json.encode(definition)
        encoded = encoded.replace(_common_path(fleet).encode(), _SHIPPED.encode())
        return encoded.replace(bytes(fleet.folder), b"")

    library = SimpleNamespace(**vars(msgspec) | {"json": SimpleNamespace(encode=encode)})
    monkeypatch.setattr(digests, "msgspec", library)


def _save(fleet: Fleet, sample: Path) -> None:
    manifest_names = _manifest_names(fleet.folder, Path("/"))

    for file in fleet.folder.rglob("*"):
        if file.is_dir():
            continue

        relative = file.relative_to(fleet.folder).as_posix()
        target = sample / re.sub(r"^(m\d)/releases", rf"\1{_SHIPPED}", relative)
        target.parent.mkdir(parents=True, exist_ok=True)

        if file.is_symlink():
            Path(f"{target}.link").write_text(str(file.readlink()))
        elif file.parent.name == "manifests":
            name, data = _moved(file.name, file.read_bytes(), _common_path(fleet), _SHIPPED)
            digits = data.hex("\n", -32)
            target.with_name(f"{manifest_names.get(name, name)}.hex").write_text(f"{digits}\n")
        else:
            target.write_text(_with_real_paths(file.read_text(), fleet))


def _with_real_paths(text: str, fleet: Fleet) -> str:
    text = text.replace(_common_path(fleet), _SHIPPED)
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


def _write_deployed(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, sample: Path) -> None:
    _deploy_releases(fleet)
    _stop_report_on_m2(fleet, monkeypatch)
    _save(fleet, sample)


def _write_adopted(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, sample: Path) -> None:
    """Save the machines of format 1 after their first deploy with this build."""
    boot_format_1(fleet, monkeypatch)
    assert fleet.deploy("r2"), fleet.output
    _save(fleet, sample)


def _write_rolled_back(fleet: Fleet, _: pytest.MonkeyPatch, sample: Path) -> None:
    """Deploy r1 and r2 with a job that has no version, and return to r1."""
    for name in "r1", "r2":
        fleet.install(name, job("migrate") + service("api", after=["migrate"]))
    assert fleet.deploy("r1"), fleet.output
    _save(fleet, sample)


def _write_shipped(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, sample: Path) -> None:
    """Ship the code a and b, and let the build of c be interrupted. Save during an ``exec``."""
    team = Team(fleet, monkeypatch)
    tables = (
        'build = "make"\n',
        service("api", "m1", **{"env.PASSWORD": "$PASSWORD"}),
        'services.api.mtls = "enforced"\n',
        service("web", "m2", **{"env.KEY": "$KEY", "upstreams.API": "http://api.waypost"}),
    )

    def ship(code: str, variables: str | None = None) -> bool:
        team.write(code, "".join(tables))
        author = "-c", "user.name=Sample", "-c", "user.email=sample@example.com"
        for words in ("init",), ("add", "code", "services.toml"), ("commit", "-m", code):
            git = "git", "-C", team.project, *author, *words
            subprocess.run(git, check=True, capture_output=True)
        return team.deploy(variables)

    assert ship("a", "PASSWORD=sample\nKEY=sample-key\nUNUSED=1\n"), fleet.output
    assert ship("b"), fleet.output
    monkeypatch.setattr(Receiver, "await_build", lambda _: fleet.kill())
    assert not ship("c"), fleet.output
    shutil.rmtree(team.project)

    fleet.current = fleet.m2
    with neighbors.one_off_ports(fleet.m2.root, "exec.service", fleet.m2.text("shop-web@*")):
        _save(fleet, sample)


def _write_interrupted(fleet: Fleet, _: pytest.MonkeyPatch, sample: Path) -> None:
    """Deploy r1 with singletons. Kill the deploy of r2, of whose job only one replica ends."""
    shared: dict[str, Any] = {"env.REGION": "eu", "keys": ["shop/*"], "keys_read": ["flags"]}
    tables = (
        service("api", version="1", memory="500M", **shared),
        worker("mail", "all", version="1", singleton=True, extends="api", **{"env.QUEUE": "mail"}),
        timer("report", "all", version="1", singleton=True, calls=["api"]),
    )
    fleet.install("r1", "".join(tables))

    fleet.release("r2", "".join(tables) + job("migrate", version="1", replicas=2), migrate="slow")
    fleet.m1.modes["migrate 1 2"] = "hung"
    fleet.after["start migrate 1 m1"] = fleet.kill
    assert not fleet.deploy("r2"), fleet.output
    fleet.sleep(SLOW_S)
    _save(fleet, sample)


def _write_failed(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, sample: Path) -> None:
    """Ship the code a, and b, whose web crashes. Cut off the next command at its start."""
    team, tables = Team(fleet, monkeypatch), database() + service("web", "m2")
    team.ship("a", tables)

    def crash() -> None:
        fleet.m2.restarts = dict.fromkeys(fleet.m2.running, 1)

    team.write("b", tables)
    fleet.after[f"stop {fleet.m2.running[0]} m2"] = crash
    assert not team.deploy(), fleet.output

    monkeypatch.setattr(Receiver, "history", mock.Mock(side_effect=Lost("It has ended.")))
    assert not team.deploy(), fleet.output
    shutil.rmtree(team.project)
    _save(fleet, sample)


def _write_sample(kind: str, write: Callable[[Fleet, pytest.MonkeyPatch, Path], None]) -> None:
    sample = SAMPLES / f"{kind}-{waypost.__version__}"
    if sample.exists():
        sys.exit(f"{sample} exists, and a sample never changes. Raise the version first.")

    with tempfile.TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as monkeypatch:
        fleet = Fleet(Path(temporary).resolve(), monkeypatch)
        fleet.build = waypost.__version__
        _hash_real_paths(fleet, monkeypatch)
        write(fleet, monkeypatch, sample)


if __name__ == "__main__":
    _write_sample("deploy", _write_deployed)
    _write_sample("adopted", _write_adopted)
    _write_sample("rolled-back", _write_rolled_back)
    _write_sample("shipped", _write_shipped)
    _write_sample("interrupted", _write_interrupted)
    _write_sample("failed", _write_failed)
