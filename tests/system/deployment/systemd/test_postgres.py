"""Deploy the PostgreSQL recipes of the guides."""

import re
from pathlib import Path

import pytest

from tests.support.pages import Page
from tests.support.systemd_machines import PYTHON, booted

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(600),
]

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
    drop = Page("operate.md").command("waypost exec db-user")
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


MIGRATION = """
[jobs.migrate]
command = "sh migrate"
upstreams = { DB = "postgresql://postgres:$POSTGRES_PASSWORD@db.waypost/postgres" }
"""
MIGRATE = 'psql "$DB" -v ON_ERROR_STOP=1 -f schema.sql'
FIRST_SCHEMA = "CREATE TABLE IF NOT EXISTS pages (id int PRIMARY KEY);"
SECOND_SCHEMA = f"""{FIRST_SCHEMA}
ALTER TABLE pages ADD COLUMN IF NOT EXISTS title text;
CREATE TABLE IF NOT EXISTS comments (page int REFERENCES pages);
CREATE SCHEMA IF NOT EXISTS reports;
CREATE OR REPLACE VIEW reports.titles AS SELECT title FROM pages;
"""
POOL = """
from multiprocessing import get_context
with get_context("fork").Pool(2) as pool:
    print(sum(pool.map(abs, [-1, -2])))
"""


def test_restore_across_a_migration_and_private_shared_memory(tmp_path: Path) -> None:
    if not (programs := max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)):
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")
    guide = Page("operate.md")
    recipe = guide.section("Dump a database every night").replace('["m2"]', '["m1"]')
    [database] = re.findall(r"(?s)```toml\n(.*?)```", PAGE.section("Run PostgreSQL from the file"))
    [job] = re.findall(r"(?s)```toml\n(.*?)```", recipe)
    *_, save, restore, migrate = re.findall(r"(?m)^waypost .*", re.sub(r" --ssh \S+", "", recipe))
    script = PAGE.files["start-postgres"]
    files = {
        "services.toml": f'source = "shop"\n{database}{job}{MIGRATION}',
        "start-postgres": re.sub(r"/usr/lib/postgresql/\d+/bin", str(programs), script),
        "dump": guide.files["dump"],
        "restore": guide.files["restore"],
        "migrate": MIGRATE,
        "schema.sql": FIRST_SCHEMA,
        "pool.py": POOL,
        "production.env": "POSTGRES_PASSWORD=test\n",
    }

    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        for name, text in files.items():
            m1.write(f"/srv/project/{name}", text)
        here = "HOME=/srv; cd /srv/project;"

        def query(statements: str) -> list[str]:
            m1.write("/srv/query.sql", statements)
            psql = 'psql "$DB" -qAt -v ON_ERROR_STOP=1'
            return m1.run(f"waypost exec dump -- sh -c '{psql}' < /srv/query.sql").split()

        m1.run(f"{here} waypost deploy --from . --env-file production.env")
        query("INSERT INTO pages SELECT generate_series(1, 9999); SELECT lo_from_bytea(7, 'x');")
        m1.run("waypost exec dump -- sh dump; cp /var/lib/shop-dump/*.dump /srv/whole")
        m1.write("/srv/project/schema.sql", SECOND_SCHEMA)
        m1.run(f"{here} waypost deploy --from .")
        query("INSERT INTO pages VALUES (0); INSERT INTO comments VALUES (0);")
        counts = "SELECT count(*) FROM reports.titles; SELECT count(*) FROM comments;"

        for damage in "head -c 0", "head -c -2000":
            m1.run(f"{here} {damage} /srv/whole > ~/shop.dump")
            assert m1.attempt(f"{here} {restore}").code == 1
            assert query(counts) == ["10000", "1"]

        # The restore also fails halfway if the database lacks a user that the dump names.
        query("CREATE USER gone; GRANT SELECT ON pages TO gone; DELETE FROM comments;")
        m1.run("waypost exec dump -- sh -c 'pg_dump -Fc \"$DB\"' > /srv/shop.dump")
        query("DROP OWNED BY gone; DROP USER gone; INSERT INTO comments VALUES (0);")
        assert "gone" in m1.attempt(f"{here} {restore}").err
        assert query(counts) == ["10000", "1"]

        m1.run(f"{here} {save}")
        assert "comments" in m1.run(f"{here} {programs}/pg_restore --list ~/before-restore.dump")
        m1.run(f"{here} cp /srv/whole ~/shop.dump; {restore}")
        owner = "SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'public';"
        assert query(owner) == ["pg_database_owner"]
        assert query("SELECT count(*) FROM pages; SELECT to_regclass('comments');") == ["9999"]
        m1.run(f"{here} {migrate}")
        assert query(f"{counts} SELECT lo_get(7);") == ["9999", "0", r"\x78"]

        # PostgreSQL's parallel workers and Python's locks need /dev/shm.
        costs = "parallel_setup_cost", "parallel_tuple_cost", "min_parallel_table_scan_size"
        settings = "".join(f"SET {name} = 0;" for name in costs)
        assert "Launched: 2" in " ".join(query(f"{settings} EXPLAIN ANALYZE SELECT * FROM pages;"))
        assert m1.run(f"waypost exec db -- {PYTHON} -I pool.py") == "3"
        postmaster = "$(head -1 /var/lib/shop-db/data/postmaster.pid)"
        assert "PostgreSQL" in m1.run(f"ls /proc/{postmaster}/root/dev/shm")
        m1.run("waypost exec db -- touch /dev/shm/left")
        assert not m1.run("ls /dev/shm; waypost exec dump -- ls /dev/shm")
