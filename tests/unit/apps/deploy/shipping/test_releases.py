"""Tests for the copy of a release to a machine, and for the deletion of its folder."""

import errno
import hashlib
import itertools
import os
import random
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock

import msgspec
import pytest

from waypost._apps.deploy import manifests, systemd_host, units
from waypost._apps.deploy.manifests import Comparison, Manifests
from waypost._apps.deploy.messages import AcceptedVersion
from waypost._apps.deploy.shipping import copying
from waypost._apps.deploy.shipping.releases import DATA_BYTES_MAX, Releases
from waypost._apps.deploy.shipping.selection import File, Selection, select
from waypost._apps.deploy.state import MachineState
from waypost.errors import Invalid, Rejected

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The machines run Linux.")

FIRST, SECOND, THIRD = (digit * 12 for digit in "123")


class Link(NamedTuple):
    target: str


Files = Mapping[str, bytes | Link]
"""The contents of each path. A file that begins with "#!" is executable."""
PROJECT: Files = {
    "services.toml": b"source = 'shop'",
    "app/main.py": b"old",
    "app/empty.py": b"",
    "bin/start": b"#!/bin/sh",
    "current": Link("./app/"),
}
CHANGED: Files = {**PROJECT, "app/main.py": b"newer"}


class Site:
    """A project on a laptop, and one machine."""

    def __init__(self, folder: Path, source: str = "shop") -> None:
        self.project = folder / "project"
        self.root = folder / "machine"
        self.source = source
        self.units = self.root / "etc/systemd/system"
        self.units.mkdir(parents=True, exist_ok=True)
        self.lines = list[str]()
        self.reconnect()

    def reconnect(self) -> None:
        self.releases = Releases(self.root, self.source)

    @property
    def manifests(self) -> Manifests:
        return MachineState(self.root, self.source).manifests

    @property
    def names(self) -> list[str]:
        """The release folders that exist."""
        return sorted(path.name for path in self.folder(FIRST).parent.glob("*"))

    def folder(self, name: str) -> Path:
        return Path(self.releases.folder_of(name))

    def select(self, files: Files) -> Selection:
        """Write the project, and return all its files without checking them."""
        shutil.rmtree(self.project, ignore_errors=True)
        for path, contents in files.items():
            file = self.project / path
            file.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(contents, Link):
                file.symlink_to(contents.target)
            else:
                file.write_bytes(contents)

        listed = [_file(path, contents) for path, contents in sorted(files.items())]
        return Selection(self.project, listed, "", "3f9a1c2")

    def copy(self, name: str, selection: Selection, *, will_build: bool = False) -> int:
        return copying.copy(
            self.releases, name, selection, will_build=will_build, progress=self.lines.append
        )

    def ship(self, name: str, files: Files, build: Callable[[Path], object] | None = None) -> int:
        sent_bytes = self.copy(name, self.select(files), will_build=build is not None)
        if build:
            build(self.folder(name))
        self.releases.complete(name)
        return sent_bytes

    def files_in(self, name: str) -> Files:
        """Return the files of a release, without the mount point."""
        files = dict[str, bytes | Link]()
        for file in self.folder(name).rglob("*"):
            path = str(file.relative_to(self.folder(name)))
            if file.is_symlink():
                files[path] = Link(os.readlink(file))
            elif file.is_file() and (path != ".env" or file.stat().st_size):
                files[path] = file.read_bytes()
        return files

    def is_shared(self, path: str) -> bool:
        return (self.folder(FIRST) / path).samefile(self.folder(SECOND) / path)


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.fixture(autouse=True)
def commands(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """Record the system commands, and run only rm. The builder's group does not exist here."""
    recorded = list[tuple[str, ...]]()
    real_run = systemd_host.run

    def run(*words: str, check: bool = True) -> None:
        recorded.append(words)
        if words[0] == "rm":
            real_run(*words, check=check)

    monkeypatch.setattr(systemd_host, "run", run)
    monkeypatch.setattr(os, "fsync", os.fstat)  # Thousands of real syncs would take long.
    return recorded


# The copy


def test_release_has_the_files_and_a_mount_point(site: Site) -> None:
    site.ship(FIRST, PROJECT)

    assert site.files_in(FIRST) == PROJECT
    assert (site.folder(FIRST) / ".env").read_bytes() == b""
    assert site.releases.is_complete(FIRST)
    assert site.releases.commit_of(FIRST) == "3f9a1c2"
    assert MachineState(site.root, "shop").inheritance() is None


def test_real_selection_arrives(site: Site) -> None:
    site.select(PROJECT)

    site.copy(FIRST, select(site.project, (), None, site.lines.append))

    assert site.files_in(FIRST) == PROJECT


def test_namespace_has_its_own_mount_point(tmp_path: Path) -> None:
    site = Site(tmp_path, "shop.staging")

    site.ship(FIRST, PROJECT)

    assert [file.name for file in site.folder(FIRST).glob(".env*")] == [".env.staging"]


def test_only_the_application_may_enter(site: Site, commands: list[tuple[str, ...]]) -> None:
    site.ship(FIRST, PROJECT)

    paths = "../..", "..", ".", "app", "app/main.py", "bin/start"
    modes = [stat.S_IMODE((site.folder(FIRST) / path).stat().st_mode) for path in paths]
    assert modes == [0o755, 0o750, 0o755, 0o755, 0o644, 0o755]
    assert ("chgrp", "--", units.builder_of("shop"), str(site.folder(FIRST).parent)) in commands


def test_odd_names_survive(site: Site) -> None:
    names = "a b", "-rf", "new\nline", "ü/文", "\udcff", "...", "..a/b..", "*", "a\\b", "x" * 255
    files = {**PROJECT, **{name: os.fsencode(name) for name in names}}

    site.ship(FIRST, files)
    site.ship(SECOND, files)

    assert site.files_in(SECOND) == files
    assert site.manifests.compare(site.folder(SECOND)) == Comparison(0)


@pytest.mark.slow
@pytest.mark.parametrize("is_compressible", [False, True])
def test_large_file_travels_in_pieces(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_compressible: bool
) -> None:
    size = 3 * DATA_BYTES_MAX + 1
    files = {**PROJECT, "big": bytes(size) if is_compressible else random.Random(1).randbytes(size)}
    write = Mock(wraps=site.releases.write)
    monkeypatch.setattr(site.releases, "write", write)

    sent_bytes = site.ship(FIRST, files)

    assert site.files_in(FIRST) == files
    assert max(len(call.args[0]) for call in write.call_args_list) <= DATA_BYTES_MAX
    assert (sent_bytes < size / 10) == is_compressible


def test_slow_connection_gets_small_requests_and_progress(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = list[int]()
    real_write = site.releases.write

    def write(data: bytes, is_compressed: bool) -> None:
        sizes.append(len(data))
        real_write(data, is_compressed)

    monkeypatch.setattr(site.releases, "write", write)
    monkeypatch.setattr(copying, "time", SimpleNamespace(monotonic=lambda: sum(sizes) / 50_000))

    site.ship(FIRST, {**PROJECT, "big": random.Random(1).randbytes(2_000_000)})

    assert max(sizes[3:]) <= 2**16
    assert len(site.lines) >= 6
    assert site.lines[0].endswith(" of 2.0 MB.")


def test_only_changed_files_and_links_travel(site: Site) -> None:
    site.ship(FIRST, PROJECT)

    assert site.ship(SECOND, CHANGED) == len(b"newer./app/")

    assert site.files_in(FIRST) == PROJECT
    assert site.files_in(SECOND) == CHANGED
    assert site.is_shared("bin/start")


@pytest.mark.parametrize("path", ["services.toml", ".env", ".env.production"])
def test_file_that_a_deploy_mounts_over_is_not_shared(site: Site, path: str) -> None:
    site.ship(FIRST, {**PROJECT, path: b"A=1"})
    site.ship(SECOND, {**PROJECT, path: b"A=1"})

    assert not site.is_shared(path)


def test_new_mode_leaves_the_earlier_release_alone(site: Site) -> None:
    site.ship(FIRST, PROJECT)
    selection = site.select(PROJECT)
    selection.files[1] = msgspec.structs.replace(selection.files[1], kind="executable")

    site.copy(SECOND, selection)

    modes = [(site.folder(name) / "app/main.py").stat().st_mode for name in (FIRST, SECOND)]
    assert list(map(stat.S_IMODE, modes)) == [0o644, 0o755]


@pytest.mark.parametrize("text", ["odd", "longer"])
def test_edit_on_the_machine_is_noticed_and_not_inherited(site: Site, text: str) -> None:
    site.ship(FIRST, PROJECT)
    file = site.folder(FIRST) / "app/main.py"
    file.write_text(text)
    os.utime(file, (1, 1))

    site.ship(SECOND, PROJECT)

    assert site.files_in(SECOND) == PROJECT
    assert site.manifests.compare(site.folder(FIRST)) == Comparison(0, "app/main.py")


@pytest.mark.parametrize("built", [FIRST, SECOND])
def test_release_with_a_build_shares_no_file(site: Site, built: str) -> None:
    sent = [site.ship(name, PROJECT, str if name == built else None) for name in (FIRST, SECOND)]

    assert sent[1] == len(b"./app/")
    assert site.files_in(SECOND) == PROJECT
    assert not site.is_shared("app/main.py")


def test_file_that_a_build_has_changed_in_secret_is_sent_again(site: Site) -> None:
    def build(folder: Path) -> None:
        file = folder / "app/main.py"
        status = file.stat()
        file.write_text("odd")
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))

    site.ship(FIRST, PROJECT, build)
    site.ship(SECOND, PROJECT)

    assert site.files_in(SECOND) == PROJECT


def test_link_from_a_build_is_not_followed(site: Site, tmp_path: Path) -> None:
    def build(folder: Path) -> None:
        (folder / "app").rename(tmp_path / "outside")
        (folder / "app").symlink_to(tmp_path / "outside")

    site.ship(FIRST, PROJECT, build)

    assert site.ship(SECOND, PROJECT) == len(b"old./app/")


def test_file_system_without_hard_links_gets_copies(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.ship(FIRST, PROJECT)
    monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))

    site.ship(SECOND, PROJECT)

    assert site.files_in(SECOND) == PROJECT


# Refusals


@pytest.mark.parametrize(
    "paths",
    [
        ["/a"],
        ["//a"],
        [""],
        ["."],
        ["../a"],
        ["a/../../b"],
        ["a/./b"],
        ["a//b"],
        ["a/"],
        ["a\0"],
        ["a", "a"],
        ["a", "a/b/c"],
        ["a/b/c", "a"],
    ],
)
@pytest.mark.parametrize("contents", [b"x", Link(".")])
def test_bad_path_is_refused(site: Site, paths: list[str], contents: bytes | Link) -> None:
    site.releases.begin(FIRST, "", will_build=False)

    with pytest.raises(Invalid, match="A release cannot have the file"):
        site.releases.offer([_file(path, contents) for path in paths])

    assert site.names == []


@pytest.mark.parametrize(
    "links",
    [
        {"out": "/srv"},
        {"out": ".."},
        {"app/out": "../../a"},
        {"out": f"../{FIRST}/app"},
        {"out": "missing/../../a"},
        {"app/top": "..", "out": "app/top/.."},
    ],
)
def test_link_out_of_the_release_is_refused(site: Site, links: dict[str, str]) -> None:
    with pytest.raises(Invalid, match="out leads out of the release"):
        site.ship(FIRST, {**PROJECT, **{path: Link(target) for path, target in links.items()}})

    assert site.names == []


def test_link_may_dangle(site: Site) -> None:
    files = {**PROJECT, "app/a": Link("../dist/a")}

    site.ship(FIRST, files)

    assert site.files_in(FIRST) == files


@pytest.mark.parametrize("name", ["", "..", "../shop.staging", f"{FIRST}/app", f"{FIRST}\n"])
def test_bad_name_is_refused(site: Site, name: str) -> None:
    with pytest.raises(Invalid, match="not the name of a release"):
        site.releases.begin(name, "", will_build=False)
    with pytest.raises(Invalid, match="not the name of a release"):
        site.releases.discard(name)


@pytest.mark.parametrize("contents", [b"odd", b"o", b"longer", Link("empty.py"), None])
def test_change_during_the_copy_is_an_error(site: Site, contents: bytes | Link | None) -> None:
    selection = site.select(PROJECT)
    files = {**PROJECT, "app/main.py": contents}
    site.select({path: contents for path, contents in files.items() if contents is not None})

    with pytest.raises(Rejected, match=r"app/main\.py has changed during the copy"):
        site.copy(FIRST, selection)

    assert site.names == []


@pytest.mark.parametrize("positions", [[5], [-1], [0, 0], [1, 0]])
def test_machine_gets_only_files_of_the_selection(site: Site, positions: list[int]) -> None:
    site.releases = machine = Mock(**{"offer.return_value": positions})

    with pytest.raises(Rejected, match="not in the release"):
        site.copy(FIRST, site.select(PROJECT))

    machine.write.assert_not_called()


def test_unfinished_copy_cannot_be_completed(site: Site) -> None:
    site.releases.begin(FIRST, "", will_build=False)
    site.releases.offer(site.select(PROJECT).files)

    with pytest.raises(Rejected, match="has not finished"):
        site.releases.complete(FIRST)


def test_complete_release_is_never_overwritten(site: Site) -> None:
    site.ship(FIRST, PROJECT)

    with pytest.raises(Rejected, match="already complete"):
        site.ship(FIRST, CHANGED)

    assert site.files_in(FIRST) == PROJECT


def test_full_disk_leaves_nothing_behind(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.ship(FIRST, PROJECT)
    monkeypatch.setattr(os, "pwritev", Mock(side_effect=OSError(errno.ENOSPC, "Full")))

    with pytest.raises(Rejected, match=r"The disk has no room .* Free some space"):
        site.ship(SECOND, CHANGED)

    assert site.names == [FIRST]


def test_release_that_cannot_fit_is_refused_before_it_is_sent(site: Site) -> None:
    site.releases.begin(FIRST, "", will_build=False)

    with pytest.raises(Rejected, match="The disk has no room"):
        site.releases.offer([File(b"big", "file", bytes(32), 2**60)])


def test_build_may_not_change_the_configuration(site: Site) -> None:
    with pytest.raises(Rejected, match=r"The build has changed services\.toml"):
        site.ship(FIRST, PROJECT, lambda folder: (folder / "services.toml").write_text("other"))

    assert site.names == []


def test_build_may_not_redirect_the_mount_point(site: Site, tmp_path: Path) -> None:
    with pytest.raises(Rejected, match=r"\.env is not a file"):
        site.ship(FIRST, PROJECT, lambda folder: (folder / ".env").symlink_to(tmp_path / "outside"))

    assert not (tmp_path / "outside").exists()


@pytest.mark.parametrize("name", ["services.toml", ".env", ".env.local"])
def test_build_may_not_link_a_mount_point_through_its_cache(
    site: Site, tmp_path: Path, name: str
) -> None:
    def build(folder: Path) -> None:
        shutil.copy(folder / "services.toml", folder / "copy")
        (tmp_path / "cache").symlink_to(folder / "copy")
        (folder / name).unlink(missing_ok=True)
        (folder / name).symlink_to(tmp_path / "cache")

    with pytest.raises(Rejected, match=name):
        site.ship(FIRST, PROJECT, build)


def test_configuration_may_be_a_link_in_the_project(site: Site) -> None:
    site.ship(FIRST, {**PROJECT, "services.toml": Link("current/main.py")})

    assert site.releases.is_complete(FIRST)


# Manifests


def test_deploy_reads_no_file_of_a_shipped_release(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.ship(FIRST, PROJECT)
    site.copy(SECOND, site.select(CHANGED))
    monkeypatch.setattr(manifests, "read_blocks", Mock(side_effect=AssertionError))

    site.releases.complete(SECOND)

    for name in FIRST, SECOND:
        site.manifests.store(site.folder(name), 2)
        assert site.manifests.compare(site.folder(name)) == Comparison(2)
        assert site.manifests.holds_release(site.folder(name), 2)


def test_manifest_has_the_shipped_files_as_the_build_left_them(site: Site) -> None:
    def build(folder: Path) -> None:
        (folder / "app/main.py").write_text("built")
        (folder / "app/output").write_text("built")
        (folder / "bin/start").unlink()

    site.ship(FIRST, PROJECT, build)
    folder = site.folder(FIRST)
    (folder / "app/output").write_text("edited")
    assert site.manifests.compare(folder) == Comparison(0)

    (folder / "app/main.py").write_text("edited")
    assert site.manifests.compare(folder) == Comparison(0, "app/main.py")


def test_manifest_lasts_as_long_as_its_shipped_folder(site: Site) -> None:
    site.ship(FIRST, PROJECT)
    site.ship(SECOND, PROJECT)
    site.releases.discard(FIRST)

    site.manifests.prune([])

    assert site.manifests.compare(site.folder(FIRST)) is None
    assert site.manifests.compare(site.folder(SECOND)) == Comparison(0)


def test_build_output_is_no_change_from_an_own_folder(site: Site, tmp_path: Path) -> None:
    own = shutil.copytree(site.select(PROJECT).folder, tmp_path / "r1", symlinks=True)
    (own / "app/output").write_text("built by a script")
    site.manifests.store(own, 0)
    site.ship(FIRST, PROJECT, lambda folder: (folder / "app/output").touch())
    site.ship(SECOND, CHANGED)

    assert site.manifests.changed_below(own, site.folder(FIRST), ".") == ""
    assert site.manifests.changed_below(site.folder(FIRST), own, ".") == ""
    assert site.manifests.changed_below(own, site.folder(SECOND), "bin") == ""
    changed = site.manifests.changed_below(site.folder(FIRST), site.folder(SECOND), "app")
    assert changed == "app/main.py"


# Deletion


def test_prune_deletes_what_is_not_kept(site: Site) -> None:
    for name in FIRST, SECOND, THIRD:
        site.ship(name, PROJECT)

    deleted = site.releases.prune([str(site.folder(SECOND)), "/srv/r1"])

    assert deleted == [str(site.folder(FIRST)), str(site.folder(THIRD))]
    assert site.names == [SECOND]
    assert site.files_in(SECOND) == PROJECT


def test_folder_without_a_claim_is_neither_used_nor_deleted(site: Site) -> None:
    shutil.copytree(site.select(PROJECT).folder, site.folder(FIRST), symlinks=True)

    with pytest.raises(Rejected, match="Waypost has not created it"):
        site.ship(FIRST, CHANGED)
    site.releases.discard(FIRST)
    site.releases.prune([])

    assert not site.releases.is_complete(FIRST)
    assert site.files_in(FIRST) == PROJECT


@pytest.mark.parametrize("user", ["unit", "one-time job", "process", "mount"])
def test_release_in_use_is_not_deleted(site: Site, user: str) -> None:
    site.ship(FIRST, PROJECT)
    _use(site, site.folder(FIRST), user)

    site.releases.discard(FIRST)

    assert site.releases.prune([]) == []
    assert site.releases.is_complete(FIRST)


def test_kept_and_used_releases_are_recognized_on_a_linked_disk(site: Site, tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (site.root / "var/lib").mkdir(parents=True)
    (site.root / "var/lib/waypost-releases").symlink_to(tmp_path / "disk")
    for name in FIRST, SECOND, THIRD:
        site.ship(name, PROJECT)
    _use(site, site.folder(FIRST).resolve(), "process")

    site.releases.prune([str(site.folder(SECOND))])

    assert site.names == [FIRST, SECOND]


def test_deleted_release_is_made_anew_while_it_is_in_use(site: Site) -> None:
    site.ship(FIRST, PROJECT)
    _use(site, site.folder(FIRST), "unit")
    shutil.rmtree(site.folder(FIRST))
    assert not site.releases.is_complete(FIRST)

    site.ship(FIRST, PROJECT)

    assert site.files_in(FIRST) == PROJECT


def test_copy_deletes_the_release_of_an_interrupted_build(site: Site) -> None:
    site.copy(FIRST, site.select(PROJECT), will_build=True)
    site.reconnect()

    site.ship(SECOND, PROJECT)

    assert site.names == [SECOND]


@pytest.mark.slow
def test_deletion_copes_with_what_a_build_leaves(site: Site, tmp_path: Path) -> None:
    assert sys.platform == "linux"
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/data").touch()
    site.copy(FIRST, site.select(PROJECT), will_build=True)
    folder = site.folder(FIRST)
    (folder / "outside").symlink_to(tmp_path / "outside")
    os.mkfifo(folder / "pipe")
    subprocess.run(["mkdir", "--parents", "deep/" * 1500], cwd=folder, check=True)
    if os.geteuid() == 0:  # As on a machine.
        (folder / "app").chmod(0)

    site.releases.discard(FIRST)

    assert site.names == []
    assert (tmp_path / "outside/data").exists()


# Power cuts


class PowerCut(BaseException):
    pass


class Power:
    """Stops all file operations from one of them on, and loses what a release has not synced."""

    def __init__(self, patch: pytest.MonkeyPatch, operations: int) -> None:
        self._left = operations
        self._unsynced = list[bytes]()
        names = "open", "mkdir", "chmod", "fchmod", "link", "symlink", "unlink", "rmdir"
        for name in *names, "pwritev", "replace", "fsync":
            patch.setattr(os, name, self._counted(getattr(os, name)))
        patch.setattr(systemd_host, "run", self._counted(self._run))

    def _counted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def operate(*arguments: Any, **options: Any) -> Any:
            self._left -= 1
            if self._left < 0:
                while self._unsynced:
                    os.truncate(self._unsynced.pop(), 0)
                raise PowerCut

            result = function(*arguments, **options)
            is_created = function.__name__ == "open" and arguments[1] & os.O_CREAT
            if is_created and b"/waypost-releases/" in os.fsencode(arguments[0]):
                self._unsynced.append(os.fsencode(arguments[0]))
            return result

        return operate

    def _run(self, *words: str, check: bool = True) -> None:
        if words[0] == "rm":
            self._unsynced.clear()
            shutil.rmtree(words[-1])  # The power can fail between two files.
        elif words[:2] == ("sync", "--file-system"):
            self._unsynced.clear()


@pytest.mark.slow
@pytest.mark.parametrize("has_build", [False, True])
@pytest.mark.parametrize("has_earlier", [False, True])
def test_power_cut_at_each_operation_of_shipping(
    tmp_path: Path, has_earlier: bool, has_build: bool
) -> None:
    expected = {**CHANGED, "output": b"built"} if has_build else CHANGED

    def ship(site: Site, selection: Selection) -> None:
        site.copy(SECOND, selection, will_build=has_build)
        if has_build:
            with (site.folder(SECOND) / "output").open("ab") as output:
                output.write(b"built")
        site.releases.complete(SECOND)

    for count in itertools.count():
        site = Site(tmp_path / str(count))
        if has_earlier:
            site.ship(FIRST, PROJECT)
            site.copy(THIRD, site.select(PROJECT))  # An earlier command was interrupted.
        selection = site.select(CHANGED)
        is_cut = _is_cut(count, ship, site, selection)

        site.reconnect()
        assert not site.releases.is_complete(THIRD)
        if not site.releases.is_complete(SECOND):
            ship(site, selection)

        _assert_whole(site, SECOND, expected)
        if has_earlier:
            _assert_whole(site, FIRST, PROJECT)
        assert site.names == ([FIRST, SECOND] if has_earlier else [SECOND])
        if not is_cut:
            assert count > 40
            break


@pytest.mark.slow
@pytest.mark.parametrize("is_needed_again", [False, True])
def test_power_cut_at_each_operation_of_pruning(tmp_path: Path, is_needed_again: bool) -> None:
    for count in itertools.count():
        site = Site(tmp_path / str(count))
        site.ship(FIRST, PROJECT)
        site.ship(SECOND, CHANGED)
        kept = [str(site.folder(SECOND))]
        is_cut = _is_cut(count, site.releases.prune, kept)

        site.reconnect()
        if is_needed_again and not site.releases.is_complete(FIRST):
            site.ship(FIRST, PROJECT)
        if site.releases.is_complete(FIRST):
            _assert_whole(site, FIRST, PROJECT)

        site.releases.prune(kept)
        assert site.names == [SECOND]
        assert site.releases.commit_of(FIRST) == ""
        _assert_whole(site, SECOND, CHANGED)
        if not is_cut:
            assert count > 15
            break


def _is_cut(operations: int, function: Callable[..., object], *arguments: object) -> bool:
    """Call a function with power for some operations. Return False if those were enough."""
    with pytest.MonkeyPatch.context() as patch:
        Power(patch, operations)
        try:
            function(*arguments)
        except PowerCut:
            return True
    return False


def _assert_whole(site: Site, name: str, files: Files) -> None:
    assert site.releases.is_complete(name)
    assert site.files_in(name) == files
    assert (site.folder(name) / ".env").is_file()
    assert site.manifests.compare(site.folder(name)) == Comparison(0)


def _use(site: Site, folder: Path, user: str) -> None:
    if user == "unit":
        text = units.claim_text(units.Mark("shop", "api", "v1"), "shop-api")
        (site.units / "shop-api@v1-1.service").write_text(f"{text}WorkingDirectory={folder}\n")
    elif user == "one-time job":
        accepted = AcceptedVersion(
            kind="job",
            version="v1",
            folder=str(folder),
            replicas=1,
            has_data=False,
            is_scheduled=False,
            prerequisites=(),
        )
        (site.units / "shop-job.target").write_text(units.target_text("shop", "job", accepted))
    elif user == "process":
        (site.root / "proc/7").mkdir(parents=True)
        (site.root / "proc/7/cwd").symlink_to(folder / "app")
    else:
        (site.root / "proc/self").mkdir(parents=True)
        line = f"30 20 8:1 /srv/uploads {folder}/my\\040uploads rw - ext4 /dev/sda1 rw\n"
        (site.root / "proc/self/mountinfo").write_text(line)


def _file(path: str, contents: bytes | Link) -> File:
    if isinstance(contents, Link):
        target = os.fsencode(contents.target)
        digest = hashlib.sha256(b"link to " + target).digest()
        return File(os.fsencode(path), "link", digest, len(target))

    kind = "executable" if contents.startswith(b"#!") else "file"
    return File(os.fsencode(path), kind, hashlib.sha256(contents).digest(), len(contents))
