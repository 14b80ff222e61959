"""Tests for the files in deploy/, and for the ways to configure ``waypost serve``."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import click
import pytest

from tests.support.network_guard.plugin import guard_environment
from tests.support.paths import ROOT
from tests.support.waiting import poll_until
from waypost._apps.deploy.node_unit import unit_text
from waypost._cli.serve.command import default_advertised_host, serve

PROGRAMS = Path(sys.executable).parent
DEPLOY = ROOT / "deploy"


def test_units_are_valid_and_files_name_real_options(tmp_path: Path) -> None:
    for unit in DEPLOY.glob("*.service"):
        text = unit.read_text().replace("/opt/waypost/bin", str(PROGRAMS))
        (tmp_path / unit.name).write_text(text)
    (tmp_path / "waypost.service").write_text(unit_text("digest"))
    files = filter(Path.is_file, DEPLOY.rglob("*"))
    named = re.findall(r"WAYPOST_SERVE_\w+", "".join(map(Path.read_text, files)))

    assert subprocess.getstatusoutput(f"systemd-analyze verify {tmp_path}/*.service") == (0, "")
    assert set(named) <= {name for option in serve.params for name in option.envvar}


@pytest.mark.parametrize(
    ("name", "address", "advertised"),
    [
        ("3f2a9c1b7d4e", "10.88.0.2", "10.88.0.2"),
        ("3f2a9c1b7d4e", "127.0.0.1", "3f2a9c1b7d4e"),
        ("registry-1", "10.88.0.2", "registry-1"),
    ],
)
def test_address_is_advertised_instead_of_a_container_id(
    name: str, address: str, advertised: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: name)
    monkeypatch.setattr(socket, "gethostbyname", {name: address}.get)

    assert default_advertised_host() == advertised


def test_options_override_environment_overrides_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    more = (
        'insecure = false\nlearner = true\nverbose = true\nwithout = ["dns"]\n'
        'limit = {watches = 7}\nsecret-file = "secret"\n[cluster]\nb = "10.0.0.2:8300"\n'
    )
    (file := tmp_path / "waypost.toml").write_text('name = "a"\ndata-dir = "data"\n' + more)
    monkeypatch.chdir(tmp_path)
    for name, value in {
        "SERVE_NAME": "b",
        "SERVE_SECRET_FILE": __file__,
        "PORT": "tcp://10.0.0.1:1",
    }.items():
        monkeypatch.setenv(f"WAYPOST_{name}", value)
    options = serve.make_context("serve", ["--name", "c"]).params

    assert [
        options[name]
        for name in (
            "name",
            "secret_file",
            "native_port",
            "insecure",
            "learner",
            "verbose",
            "without",
        )
    ] == ["c", __file__, 8300, False, True, True, {"dns"}]
    assert (options["limits"].watches, options["members"]["b"]) == (7, "10.0.0.2:8300")
    file.write_text("data-dri = 1")
    with pytest.raises(click.BadParameter, match=r"Unknown option 'data-dri'.*data-dir"):
        serve.make_context("serve", [])


def test_node_notifies_systemd_and_prunes_its_backups(tmp_path: Path) -> None:
    settings = dict.fromkeys(("PORT", "HTTP_PORT", "HTTPS_PORT", "DNS_PORT"), "0") | {
        "HOST": "0.0.0.0",
        "NAME": "local",
        "DATA_DIR": "data",
        "BACKUP_DIR": ".",
        "BACKUP_EVERY": "1s",
    }
    environment = {f"WAYPOST_SERVE_{name}": value for name, value in settings.items()}
    environment |= guard_environment()
    environment["NOTIFY_SOCKET"] = f"@systemd-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0systemd-{os.getpid()}")
        systemd.settimeout(30)
        with subprocess.Popen(
            [PROGRAMS / "waypost", "serve"], cwd=tmp_path, env=environment, stdout=subprocess.PIPE
        ) as node:
            try:
                assert systemd.recv(99) == b"READY=1"
                cluster = json.loads(node.stdout.readline())["cluster"]
                old = [tmp_path / f"{cluster}-local-20200101T0000{n}Z.snap" for n in range(10, 30)]
                for path in (*old, foreign := tmp_path / "other-local-20190101T000000Z.snap"):
                    path.touch()
                poll_until(lambda: not old[0].exists())
            finally:
                node.terminate()
            assert systemd.recv(99) == b"STOPPING=1"

    assert foreign.exists()
    assert node.returncode == 0
    subprocess.run(
        [PROGRAMS / "waypost", "snapshot", "inspect", max(tmp_path.glob(f"{cluster}*"))], check=True
    )
