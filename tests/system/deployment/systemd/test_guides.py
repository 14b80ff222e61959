"""Follow the commands with ``--from`` in the guides to deploying and operating an application."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.support.pages import Page
from tests.support.paths import ROOT
from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.system.deployment.systemd.operate_guide import (
    API,
    CALLERS,
    DATABASES,
    GUIDE,
    POSTGRES,
    URL,
    block,
    inline,
    pids,
    psql,
)
from tests.system.deployment.systemd.shop import DEPLOY_S, Shop

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(600),
]

DEPLOY: Final = Page("deploy.md")
PROJECT: Final = "/srv/project"


class Site(Shop):
    """The shop, whose project is on m1."""

    def __init__(self, m1: Machine, m2: Machine) -> None:
        super().__init__(m1, [m1, m2], {"api": [m2], "gateway": [m2]})
        self.install_one_node()
        self.variables = {"POSTGRES_PASSWORD": "old", "DB_USER": "shop1", "DB_PASSWORD": "first"}
        self.set(GREETING="hello")
        write_files(m1, PROJECT)

    def set(self, **variables: str) -> None:
        """Edit production.env."""
        self.variables |= variables
        text = "".join(f"{name}={value}\n" for name, value in self.variables.items())
        self.laptop.write(f"{PROJECT}/production.env", text)

    def run(self, command: str) -> str:
        """Run a documented command in the project, and return its output."""
        command = command.replace("m1,m2,m3", "m1,m2")
        with self.laptop.start(f"cd {PROJECT}; {command} 2>&1") as process:
            result = process.wait(DEPLOY_S)
        print(result.out)
        assert result.code == 0, result.out
        return result.out

    def change(self, options: str = "", **variables: str) -> str:
        self.set(**variables)
        return self.run(f"{command_in(GUIDE, 'Change a secret or a setting')} {options}")

    def greetings(self) -> frozenset[str]:
        return greetings_in(self.post("gateway", 3))


def command_in(page: Page, heading: str) -> str:
    return block(page, heading, "sh").strip()


def greetings_in(responses: Iterable[str]) -> frozenset[str]:
    """Return the greeting of each good response, and the others whole."""
    return frozenset(re.sub(r"^200 gateway=\w+ ", "", each) for each in responses)


def write_files(machine: Machine, folder: str) -> None:
    database = block(DATABASES, "Run PostgreSQL from the file", "toml")
    recipe = DATABASES.section("Give the callers their own user")
    job, keys = re.findall(r"(?s)```toml\n(.*?)```", recipe)
    callers = CALLERS.replace(f'upstreams = {{ DB = "{URL}" }}', keys.replace("DATABASE_URL", "DB"))
    start = re.sub(r"/usr/lib/postgresql/\d+/bin", str(POSTGRES), DATABASES.files["start-postgres"])

    machine.write(f"{folder}/services.toml", f'source = "shop"\n{database}{job}{callers}')
    machine.write(f"{folder}/start-postgres", start)
    machine.write(f"{folder}/db-user.sql", DATABASES.files["db-user.sql"])
    machine.write(f"{folder}/api.py", API)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if POSTGRES is None:
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")

    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        yield Site(m1, m2)


def test_secrets_scale_rollback_and_restart_without_loss(site: Site) -> None:
    site.run(command_in(DEPLOY, "Deploy a release"))
    site.laptop.run(psql("postgres:old", "CREATE TABLE orders ()"))

    with site.load() as responses:
        change_setting_and_undo_it(site)
        scale_up_and_down(site)
        change_password_and_roll_back(site)

    print(len(responses), "responses")
    assert greetings_in(responses) == {"hello", "hi"}


def change_setting_and_undo_it(site: Site) -> None:
    site.change(GREETING="hi")
    assert site.greetings() == {"hi"}

    site.set(GREETING="hello")
    site.run(GUIDE.command("pass show").replace("pass show shop/production", "cat production.env"))
    assert site.greetings() == {"hello"}


def scale_up_and_down(site: Site) -> None:
    m2 = site.machines[1]
    first = pids(m2, "api")

    site.change(API_REPLICAS="2")
    assert pids(m2, "api") > first

    site.change(API_REPLICAS="1")
    assert pids(m2, "api") == first


def change_password_and_roll_back(site: Site) -> None:
    m1 = site.machines[0]
    database = pids(m1, "db")
    m1.write(f"{PROJECT}/news", "The second release.")
    site.run(DEPLOY.command("$ waypost deploy").removeprefix("$ "))

    lines = block(GUIDE, "Change a secret or a setting", "ini").split()
    site.change(**dict(line.split("=") for line in lines))
    site.run(GUIDE.command("waypost exec db-user"))
    assert "authentication failed" in m1.attempt(psql("shop1:first", "SELECT 1")).err

    site.run(command_in(DEPLOY, "Go back to an earlier release"))
    site.run(command_in(GUIDE, "Restart a program").replace("web", "api"))
    assert pids(m1, "db") == database


def test_move_from_own_folders_and_removal(site: Site) -> None:
    m1 = site.machines[0]
    own_folders = (ROOT / "docs/reference/releases.md").read_text().split("## Your own folders")[1]
    (deploy,) = re.findall(r"(?s)```sh\n(.*?)\n```", own_folders)
    for machine in site.machines:
        write_files(machine, "/srv/shop/r2")
        machine.write("/srv/shop/r2/.env", m1.run(f"cat {PROJECT}/production.env"), 0o600)
    site.run(deploy)
    database = pids(m1, "db")

    assert "Folders in use: /srv/shop/r2" in site.run(
        command_in(DEPLOY, "Move from your own folders")
    )
    assert pids(m1, "db") == database
    assert m1.run(command_in(GUIDE, "Delete old releases")) == "WorkingDirectory=/srv/shop/r2"

    site.run(command_in(GUIDE, "Remove an application") + " </dev/null")
    assert not pids(m1, "db")
    assert (m1.disk / "var/lib/shop-db/data").exists()


def test_staging_runs_only_on_its_own_machine(tmp_path: Path) -> None:
    heading = "Run staging beside production"
    server = f"#!/bin/sh\nexec {PYTHON} -m http.server $PORT\n"

    with booted(tmp_path, ["m1", "s1"]) as (m1, s1):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.run(f"waypost allow s1 {inline('--deploy staging')} --output /run/s1.token")
        s1.write("/etc/waypost.token", m1.run("cat /run/s1.token"), 0o600)
        m1.write(f"{PROJECT}/services.toml", f'source = "shop"\n{block(GUIDE, heading, "toml")}')
        m1.write(f"{PROJECT}/bin/api", server, 0o755)
        m1.write(f"{PROJECT}/staging.env", inline("API_MACHINES=s1"))

        m1.run(f"cd {PROJECT}; {command_in(GUIDE, heading)}")

        instances = m1.run("waypost resolve staging/api --json")
        assert f'"{s1.address}"' in instances
        assert f'"{m1.address}"' not in instances
