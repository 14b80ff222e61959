"""Deploy the PostgreSQL recipe of docs/integrations/databases.md."""

import re
from pathlib import Path

import pytest

from tests.support.pages import Page
from tests.support.systemd_machines import booted

pytestmark = pytest.mark.timeout(600)

PAGE = Page("databases.md")
JOB = """
[jobs.insert]
command = "sh insert"
upstreams = {{ DB = "{url}" }}
machines = ["m2"]
"""
INSERT = """
{programs}/psql "$DB" -Atc "CREATE TABLE IF NOT EXISTS t (); INSERT INTO t DEFAULT VALUES"
{programs}/psql "$DB" -Atc "SELECT 'rows=' || count(*) FROM t"
"""


def test_rows_from_another_machine_survive_a_release_and_a_power_cut(tmp_path: Path) -> None:
    if not (programs := max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)):
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")
    recipe = PAGE.section("Run PostgreSQL from the file")
    [table] = re.findall(r"(?s)```toml\n(.*?)```", recipe)
    [url] = re.findall(r"`(postgresql://\S+)`", recipe)
    script = PAGE.files["start-postgres"]
    files = {
        "services.toml": f'source = "shop"\n{table}{JOB.format(url=url)}',
        "start-postgres": re.sub(r"/usr/lib/postgresql/\d+/bin", str(programs), script),
        "insert": INSERT.format(programs=programs),
        ".env": "POSTGRES_PASSWORD=test1\n",
    }
    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.run("waypost allow m2 --deploy insert --output /srv/m2.token")
        m2.write("/etc/waypost.token", m1.run("cat /srv/m2.token"), 0o600)

        def deploy(release: str) -> str:
            for machine in m1, m2:
                for name, text in files.items():
                    machine.write(f"/srv/{release}/{name}", text)
            return m1.run(f"waypost deploy --ssh m1,m2 /srv/{release}")

        deploy("r1")
        assert re.search(r"(?m)^db \S+: unchanged", deploy("r2"))
        m1.cut_power()
        m1.boot()
        m1.run("until waypost resolve db; do sleep 1; done")
        deploy("r3")

        log = m2.run("journalctl -t shop-insert -o cat")
        assert re.findall(r"rows=(\d+)", log) == ["1", "2", "3"]
        [stop] = re.findall(r"`(systemctl stop .*?)`", Page("deploy.md").text)
        m1.run(f"{stop}; test ! -e /var/lib/shop-db/data/postmaster.pid")
