"""Tests for the parts of ``waypost serve --install`` that need no systemd."""

import os
import stat
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from waypost._cli import systemd_host
from waypost._cli.serve import install
from waypost._cli.serve.command import serve
from waypost.errors import Rejected

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has systemd."),
]


@pytest.fixture(autouse=True)
def _data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(install, "USUAL_DATA_DIR", tmp_path / "data")


@pytest.fixture
def public() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


def test_options_are_passed_on_in_the_form_of_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def given(_: click.Command, options: dict[str, Any]) -> dict[str, Any]:
        return options

    monkeypatch.setattr(install, "install", given)
    line = "--port 1 --install -v --tls-key key --limit a=1 --limit b=2 --with consul"

    assert serve.invoke(serve.make_context("serve", line.split())) == {
        "port": 1,
        "verbose": True,
        "tls-key": str(Path("key").absolute()),
        "limit": ["a=1", "b=2"],
        "with": "consul",
    }


def test_rerun_keeps_the_earlier_options() -> None:
    before = 'name = "a"\ndns_ttl = 5\nhost = "10.0.0.1"\nsecured = false\n[limit]\nwatches = 7\n'

    settings = install.merged_settings(before, {"host": "10.0.0.2", "domain": 'a"\n\\'})

    assert tomllib.loads(install.config_text(settings)) == settings
    kept = [settings[key] for key in ("name", "dns-ttl", "host", "secured", "limit")]
    assert kept == ["a", 5, "10.0.0.2", True, {"watches": 7}]


@pytest.mark.parametrize("key", ["insecure", "accept-data-loss", "etcd", "data-dir", "config"])
def test_unsuitable_option_is_refused(key: str) -> None:
    with pytest.raises(click.UsageError, match="An installed node"):
        install.merged_settings("", {key: "x"})


def test_unit_runs_this_python_without_root() -> None:
    lines = install.unit_text("digest").splitlines()

    assert {"User=waypost", "NoNewPrivileges=yes"} <= set(lines)
    assert any(line.startswith(f'ExecStart="{sys.executable}" -I ') for line in lines)


def test_python_in_a_home_directory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/home/ann/.venv/bin/python")

    with pytest.raises(Rejected, match="/home is closed"):
        install.require_usable_python()


def test_file_is_replaced_only_if_it_differs(tmp_path: Path) -> None:
    (file := tmp_path / "file").symlink_to(tmp_path / "elsewhere")
    writes = ("a", 0o644), ("a", 0o644), ("b", 0o644), ("b", 0o600)

    assert [systemd_host.write_file(file, *each) for each in writes] == [True, False, True, True]
    assert (file.read_text(), file.lstat().st_mode) == ("b", stat.S_IFREG | 0o600)
    assert list(tmp_path.iterdir()) == [file]


def test_unreachable_part_follows_every_symlink(public: Path) -> None:
    (closed := public / "closed").mkdir(0o700)
    (file := public / "file").touch()
    file.chmod(0o644)
    for link, target in ("closed/out", file), ("via", "closed/out"), ("ok", "file"), ("o", "o"):
        (public / link).symlink_to(target)

    names = "ok", "via", "o", "missing/x", f"../{public.name}/file"
    parts = [systemd_host.unreachable_part(public / name) for name in names]
    assert parts == [None, closed, public / "o", public / "missing", None]
    file.chmod(0o640)
    assert systemd_host.unreachable_part(public / "ok") == file


def test_command_gets_a_fixed_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", os.devnull)
    monkeypatch.setenv("SECRET", "x")

    assert "SECRET" not in systemd_host.run("env").stdout
    with pytest.raises(Rejected, match=r"has failed \(why\)"):
        systemd_host.run("sh", "-c", "echo why >&2; exit 1")


@pytest.mark.parametrize("name", ["root", "nobody"])
def test_user_with_another_purpose_is_refused(name: str) -> None:
    with pytest.raises(Rejected, match="another purpose"):
        systemd_host.ensure_user(name, "A program", "/")
