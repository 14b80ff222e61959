"""After a power cut, a job stays done, and a missed run waits for its database."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import Machine, booted

pytestmark = pytest.mark.timeout(400)

RUNS = "/var/lib/waypost-deploy/shop/runs"
FILE = """
source = "shop"

[services.db.run]
command = "sh db.sh"
data = true
version = "1"

[jobs.backup]
command = "sh backup.sh"
upstreams = { DB = "http://db.waypost" }
schedule = "03:00 Europe/Berlin"
timeout = "20s"

[jobs.credit]
command = "sh credit.sh"
version = "VERSION"
"""
SCRIPTS = {
    "db.sh": """
        while test -e /srv/hold-db; do sleep 0.2; done
        exec /opt/waypost/bin/python -m http.server "$PORT"
    """,
    "backup.sh": """
        echo began >>"$CACHE_DIRECTORY/runs"
        /opt/waypost/bin/python -c 'import os, urllib.request as u; u.urlopen(os.environ["DB"])'
    """,
    "credit.sh": f"""
        ls {RUNS} || touch {RUNS}/faked.succeeded || echo began >>"$CACHE_DIRECTORY/runs"
        while test -e /srv/hold-credit; do sleep 0.2; done
    """,
}


def write_release(machine: Machine, name: str, version: str) -> None:
    machine.write(f"/srv/{name}/services.toml", FILE.replace("VERSION", version))
    for file, text in SCRIPTS.items():
        machine.write(f"/srv/{name}/{file}", text)


def count_runs(machine: Machine, job: str) -> int:
    return len(machine.attempt(f"cat /var/cache/shop-{job}/runs").out.split())


def test_jobs_after_a_power_cut(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        write_release(m1, "r1", "1")
        write_release(m1, "r2", "2")
        m1.run("waypost deploy /srv/r1")

        # The deploy is canceled while the second version of credit runs.
        m1.run("touch /srv/hold-credit; systemd-run --unit ci waypost deploy /srv/r2")
        m1.run("until test $(wc -l </var/cache/shop-credit/runs) = 2; do sleep 0.2; done")
        m1.run("systemctl stop ci; rm /srv/hold-credit")
        m1.run("until systemctl is-active 'shop-credit@2-*'; do sleep 0.2; done")

        # systemd takes the time of the last run from the stamp, so the boot sees a missed run.
        m1.run("systemctl stop 'shop-backup@*.timer'; rm -f /var/cache/shop-backup/runs")
        m1.run("touch -d '2 days ago' /var/lib/systemd/timers/stamp-shop-backup*")
        m1.run("touch /srv/hold-db")
        m1.cut_power()
        m1.boot()

        m1.run("until journalctl -t shop-backup | grep 'Waiting up to .* for db'; do sleep 1; done")
        assert count_runs(m1, "backup") == 0
        assert "Job" not in m1.attempt("waypost status --json").out
        m1.run("rm /srv/hold-db")
        m1.run("until waypost list jobs | grep 'backup[^{]*succeeded'; do sleep 1; done")
        assert count_runs(m1, "backup") == 1

        m1.run("waypost deploy /srv/r2")
        assert count_runs(m1, "credit") == 2
        assert m1.run(f"ls {RUNS}") == ""

        # A restart repeats the job, whose success needs no free space.
        m1.run(f"mount -t tmpfs -o size=64k,mode=700 tmpfs {RUNS}; touch /srv/hold-credit")
        m1.run("systemd-run --unit ci2 waypost deploy /srv/r2 --restart credit")
        m1.run("until test $(wc -l </var/cache/shop-credit/runs) = 3; do sleep 0.2; done")
        m1.run(f"systemctl stop ci2; ! cat /dev/zero >{RUNS}/filler; rm /srv/hold-credit")
        m1.run(f"until ls {RUNS}/*.succeeded; do sleep 0.2; done")
