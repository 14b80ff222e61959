"""Tests for the files in deploy/, and for the ways to configure ``waypost serve``."""

import json
import os
import re
import socket
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
import pytest

from tests.interop.deploy.fleet import PROGRAMS
from tests.support.network_guard.plugin import guard_environment
from tests.support.paths import ROOT
from waypost._cli.serve.command import default_advertised_host, serve
from waypost._server.cluster.scheduled_backups import worth_keeping

DEPLOY = ROOT / "deploy"


def test_units_are_valid_and_files_name_real_options(tmp_path: Path) -> None:
    for unit in DEPLOY.glob("*.service"):
        text = unit.read_text().replace("/opt/waypost/bin", str(PROGRAMS))
        (tmp_path / unit.name).write_text(text)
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


def test_the_command_line_comes_before_the_environment_and_that_before_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    more = (
        'insecure = false\nlearner = true\nverbose = 2\nwithout = ["dns"]\nlimit = {watches = 7}\n'
    )
    (file := tmp_path / "waypost.toml").write_text(more + (DEPLOY / "waypost.toml").read_text())
    monkeypatch.chdir(tmp_path)
    for name, value in {
        "SERVE_NAME": "b",
        "SERVE_SECRET_FILE": __file__,
        "PORT": "tcp://10.0.0.1:1",
    }.items():
        monkeypatch.setenv(f"WAYPOST_{name}", value)
    given = serve.make_context("serve", ["--name", "c"]).params

    assert [
        given[name]
        for name in (
            "name",
            "secret_file",
            "native_port",
            "insecure",
            "learner",
            "verbose",
            "without",
        )
    ] == ["c", __file__, 8300, False, True, 2, {"dns"}]
    assert (given["limits"].watches, given["members"]["b"]) == (7, "10.0.0.2:8300")
    file.write_text("data-dri = 1")
    with pytest.raises(click.BadParameter, match=r"Unknown option 'data-dri'.*data-dir"):
        serve.make_context("serve", [])


def test_a_secured_node_tells_systemd_and_saves_and_thins_out_backups(tmp_path: Path) -> None:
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
                while old[0].exists():
                    time.sleep(0.05)
            finally:
                node.terminate()
            assert systemd.recv(99) == b"STOPPING=1"

    assert foreign.exists()
    assert node.returncode == 0
    subprocess.run(
        [PROGRAMS / "waypost", "snapshot", "inspect", max(tmp_path.glob(f"{cluster}*"))], check=True
    )


def test_hourly_backups_stay_few_and_reach_back_six_weeks() -> None:
    retained: set[datetime] = set()
    for hour in range(24 * 70):
        now = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=hour)
        retained = worth_keeping([*retained, now], now)

    assert len(retained) <= 12 + 7 + 8
    assert max(retained) - min(retained) > timedelta(weeks=6)


def test_backups_dated_in_the_future_neither_displace_new_ones_nor_are_lost() -> None:
    def save_hourly(retained: set[datetime], year: int) -> set[datetime]:
        for hour in range(50):
            now = datetime(year, 1, 1, tzinfo=UTC) + timedelta(hours=hour)
            retained = worth_keeping([*retained, now], now)
        return retained

    future = save_hourly(set(), 2027)

    assert save_hourly(future, 2026) == future | save_hourly(set(), 2026)
