"""Deploy on a machine with the habits of an ordinary Linux server. The tests share that machine."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.sudo import PAM, SUDOERS

pytestmark = pytest.mark.timeout(400)

FILE = f"""
source = "shop"
[jobs.report]
command = "sh -e report.sh"
[services.api.run]
command = "{PYTHON} -m http.server --bind 127.0.0.1 $PORT"
"""
REPORT = """
id -un >/dev/stdout
for number in $(seq 1000); do
    echo "out $number" >/dev/stdout
    echo "err $number" >/dev/stderr
done
setsid sleep 600 &
printf 'the end'
"""
FLOOD = "while :; do seq 200; sleep 0.2; done"
RATE_LIMIT = "[Service]\nLogRateLimitIntervalSec=1s\nLogRateLimitBurst=10\n"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with booted(tmp_path_factory.mktemp("server"), ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/shop/r1/services.toml", FILE)
        m1.write("/srv/shop/r1/report.sh", REPORT)
        m1.run("waypost deploy /srv/shop/r1")
        yield m1


def _require(program: str) -> None:
    if not shutil.which(program, path="/usr/sbin:/usr/bin"):
        pytest.skip(f"needs {program}")


def test_program_opens_its_own_output(server: Machine) -> None:
    entries = map(json.loads, server.run("waypost logs report --since 1h --json").splitlines())
    lines = [entry["message"] for entry in entries if not entry["from_systemd"]]

    numbered = [f"{stream} {number}" for number in range(1, 1001) for stream in ("out", "err")]
    own_lines = [line for line in lines if not line.startswith("waypost: ")]
    assert own_lines[:-1] == ["shop-report", *numbered]
    assert own_lines[-1].startswith("the end")


def test_user_who_may_only_run_waypost_deploys_through_sudo(server: Machine) -> None:
    """The secure_path is that of RHEL 9, and the user's shell greets without a newline."""
    _require("sudo")
    server.write("/etc/sudoers", SUDOERS, 0o440)
    server.write("/etc/pam.d/sudo", PAM)
    server.write("/usr/local/bin/greeter", '#!/bin/sh\nprintf Welcome\nexec sh "$@"\n', 0o755)
    server.run("useradd --home-dir / --shell /usr/local/bin/greeter --password '*' ci")

    assert "unchanged" in server.run("waypost deploy --ssh ci@m1 /srv/shop/r1")
    assert "the end" in server.run("waypost logs --ssh ci@m1 report")
    assert server.run("waypost exec --ssh ci@m1 api -- id -un </dev/null") == "shop-api"


def test_needrestart_that_is_installed_later_restarts_only_other_units(server: Machine) -> None:
    _require("needrestart")
    shutil.copytree("/etc/needrestart", server.disk / "etc/needrestart", dirs_exist_ok=True)
    server.write(
        "/etc/systemd/system/other@1.service", "[Service]\nType=exec\nExecStart=sleep 600\n"
    )
    update = "cd /usr/local/lib; cp -L /usr/lib/*/libz.so.1 new; mv new libupdated.so"
    [api] = (path.name for path in Path(server.disk, "etc/systemd/system").glob("shop-api@*"))
    units = "waypost.service", api, "other@1.service"

    server.run(update)
    for unit in units:
        preload = "[Service]\nEnvironment=LD_PRELOAD=/usr/local/lib/libupdated.so\n"
        server.write(f"/etc/systemd/system/{unit}.d/library.conf", preload)
    server.run(f"systemctl daemon-reload; systemctl restart {' '.join(units)}")
    poll_until(lambda: server.attempt("waypost resolve api").code == 0, timeout_s=60)
    before = {unit: server.run(f"systemctl show -P InvocationID {unit}") for unit in units}

    server.run(update)
    output = server.run("needrestart -l -r a 2>&1")

    after = {unit: server.run(f"systemctl show -P InvocationID {unit}") for unit in units}
    assert [unit for unit in units if after[unit] != before[unit]] == ["other@1.service"], output
    assert "waypost.service" in output
    assert api in output


def test_systemd_leaves_a_kill_for_lack_of_memory_to_the_program(server: Machine) -> None:
    assert server.run("systemctl show -P OOMPolicy 'shop-api@*.service'") == "continue"


def test_log_shows_that_journald_has_dropped_lines(server: Machine) -> None:
    server.write("/etc/systemd/system/noise-flood@.service.d/limit.conf", RATE_LIMIT)
    server.write("/srv/noise/r1/flood.sh", FLOOD)
    file = 'source = "noise"\n[workers.flood]\ncommand = "sh flood.sh"\n'
    server.write("/srv/noise/r1/services.toml", file)
    server.run("waypost deploy /srv/noise/r1")

    assert "systemd | Suppressed " in server.run("waypost logs flood --grep nothing")
    assert "Suppressed" not in server.run("waypost logs api")
