"""Tests for the parts of ``waypost serve --install`` that need no systemd."""

import sys
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest

from waypost._apps.deploy.node_unit import config_text
from waypost._cli.serve import install
from waypost._cli.serve.command import serve

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has systemd."),
]


@pytest.fixture(autouse=True)
def _data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(install, "USUAL_DATA_DIR", tmp_path / "data")


def test_options_are_passed_on_in_the_form_of_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def given(_: click.Command, options: dict[str, Any]) -> dict[str, Any]:
        return options

    monkeypatch.setattr("waypost._cli.serve.config.install", given)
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

    assert tomllib.loads(config_text(settings)) == settings
    kept = [settings[key] for key in ("name", "dns-ttl", "host", "secured", "limit")]
    assert kept == ["a", 5, "10.0.0.2", True, {"watches": 7}]


@pytest.mark.parametrize("key", ["insecure", "accept-data-loss", "etcd", "data-dir", "config"])
def test_unsuitable_option_is_refused(key: str) -> None:
    with pytest.raises(click.UsageError, match="An installed node"):
        install.merged_settings("", {key: "x"})


def test_notifications_are_kept_until_an_empty_value_removes_them() -> None:
    before = 'name = "a"\nnotify-url-file = "/etc/waypost/notify-url"\n'

    assert "notify-url-file" in install.merged_settings(before, {})
    assert "notify-url-file" not in install.merged_settings(before, {"notify-url-file": ""})
