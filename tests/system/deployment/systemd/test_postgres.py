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


CALLER = """
[workers.caller]
command = "sh call"
{keys}
replicas = "${{COUNT:-1}}"
machines = ["m1"]
"""
CALL = """
trap exit TERM
while sleep 0.2; do
  psql "$DATABASE_URL" -qAtc "CREATE TABLE IF NOT EXISTS t (); INSERT INTO t DEFAULT VALUES;
    SELECT 'wrote as ' || session_user" || echo 'call failed'
done
"""


def test_password_change_rollback_staging_and_pause(tmp_path: Path) -> None:
    if not (programs := max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)):
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")
    [database] = re.findall(r"(?s)```toml\n(.*?)```", PAGE.section("Run PostgreSQL from the file"))
    recipe = PAGE.section("Give the callers their own user")
    job, keys = re.findall(r"(?s)```toml\n(.*?)```", recipe)
    [drop] = re.findall(r"(?m)^waypost exec .*", recipe)
    pausable = f'{database}replicas = "${{COUNT:-1}}"\n'
    script = PAGE.files["start-postgres"]
    files = {
        "services.toml": f'source = "shop"\n{pausable}{job}{CALLER.format(keys=keys)}',
        "start-postgres": re.sub(r"/usr/lib/postgresql/\d+/bin", str(programs), script),
        "db-user.sql": PAGE.files["db-user.sql"],
        "call": CALL,
    }

    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        for name, text in files.items():
            m1.write(f"/srv/project/{name}", text)

        def deploy(options: str = "", *, user: int = 0, count: int = 1) -> str:
            if user:
                secrets = f"DB_USER=shop{user}\nDB_PASSWORD=test{user}\nCOUNT={count}\n"
                m1.write("/srv/secrets", f"POSTGRES_PASSWORD=test\n{secrets}", 0o600)
                options += " --env-file /srv/secrets"
            return m1.run(f"waypost deploy --from /srv/project {options}")

        def calls(source: str = "shop") -> set[str]:
            log = m1.run(f"journalctl -t {source}-caller -o cat")
            return set(re.findall(r"wrote as \w+|call failed", log))

        deploy(user=1)
        m1.write("/srv/project/news", "The second release.")
        deploy()
        assert re.search(r"(?m)^db \S+: unchanged", deploy(user=2))
        m1.run(drop)
        assert re.search(r"(?m)^db-user \S+: done before", deploy("--rollback"))
        assert calls() == {"wrote as shop1", "wrote as shop2"}

        deploy("--namespace staging", user=2)
        assert calls("shop.staging") == {"wrote as shop2"}

        count = "waypost exec db-user -- psql -Atc 'SELECT count(*) FROM t'"
        rows = int(m1.run(count))
        assert re.search(r"(?m)^db \S+: paused", deploy(user=2, count=0))
        m1.cut_power()
        m1.boot()
        m1.run("until waypost ps shop; do sleep 1; done")
        assert not m1.run("systemctl list-units --state=active --no-legend 'shop-*@*'")
        assert m1.run("waypost exec caller -- printenv USER") == "shop-caller"
        deploy(user=2)
        assert int(m1.run(count)) > rows
        assert "call failed" not in calls()
