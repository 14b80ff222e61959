"""The commands of the Django guide that its row in ``test_stacks.py`` leaves out."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, booted
from tests.system.deployment.systemd.stacks import django
from tests.system.deployment.systemd.stacks.django import GUIDE, Visitor
from tests.system.deployment.systemd.stacks.site import PROJECT, Site

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(900),
]

NOTES = """
from django.db import models

class Note(models.Model):
    author = models.ForeignKey("auth.User", models.CASCADE)
"""
CHAT = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(200)
        self.end_headers()

server = HTTPServer(("127.0.0.1", 8098), Handler)
print()
server.serve_forever()
"""
TIME_ZONES = "PYTHONTZPATH=/usr/share/zoneinfo"
SHELL = "waypost exec web {options} -- python manage.py shell -v 0 -c '{code}'"
USERS = 'print(*User.objects.order_by("id"))'


def commands(heading: str) -> list[str]:
    return re.findall(r"(?m)^waypost .*", GUIDE.section(heading))


def add_model(site: Site) -> None:
    site.write({"notes/models.py": NOTES})
    site.run("mkdir notes/migrations; touch notes/__init__.py notes/migrations/__init__.py")
    site.run("""echo 'INSTALLED_APPS += ["notes"]' >> shop/settings.py""")


def start_cpu_s(site: Site, prefix: str) -> float:
    """Return the CPU time in which Django loads the project, in the best of five runs."""
    code = "import shop.wsgi, shop.urls, time; print(time.process_time())"
    output = site.run(
        f"{prefix} sh -ec 'for _ in 1 2 3 4 5; do .venv/bin/python -c \"{code}\"; done'"
    )
    return min(map(float, re.findall(r"(?m)^[\d.]+$", output)))


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[tuple[Site, Site]]:
    with booted(tmp_path, ["m1", "s1"]) as (m1, s1):
        production, staging = (Site(each, tmp_path / f"mirror-{each.name}") for each in (m1, s1))
        with production.serving_mirror(), staging.serving_mirror():
            django.install_tools(staging)
            django.prepare(production)
            django.edit(production, "first-release")
            production.run("HOME=/tmp uv sync")
            yield production, staging


def test_recipe_runs_under_up(sites: tuple[Site, Site]) -> None:
    site, _ = sites
    up, make_migrations = commands("Try it on your laptop")
    add_model(site)
    site.run(f"useradd --home-dir {PROJECT} ann; chown -R ann .")
    as_user = f"{TIME_ZONES} HOME=$PWD exec setpriv --reuid ann --regid ann --clear-groups"

    with site.machine.start(f"cd {PROJECT}; echo $$ >/run/up.pid; {as_user} {up}") as command:
        command.expect(lambda: "\n" in command.out, "the programs are ready", timeout_s=120)
        replicas = json.loads(command.out)["replicas"]
        [address] = (each["address"] for each in replicas if each["name"] == "web")
        assert site.run(f"curl -fsS {address}") == "first-release"
        site.run(f"curl -fsS -o /dev/null {address}/static/admin/css/base.css")
        site.run("kill $(cat /run/up.pid)")
        command.wait()

    assert "Create model Note" in site.run(f"{as_user} {make_migrations}")


def test_failed_dump_reaches_the_chat(sites: tuple[Site, Site]) -> None:
    site, _ = sites
    site.write({"dump": "exit 1\n"})
    site.run(commands("Deploy and release")[0])
    site.machine.write("/srv/chat.py", CHAT)
    site.machine.write("/srv/chat.url", "http://127.0.0.1:8098/hook\n", 0o600)

    with site.machine.start(f"exec {PYTHON} -u /srv/chat.py") as chat:
        chat.read_line()
        site.run("; ".join(["cd /srv", *commands("Get notified"), "rm chat.url"]))
        assert json.loads(chat.read_line())["text"]

        site.run("! systemctl start --all --state=loaded 'shop-dump@*.service'")
        chat.expect(lambda: "dump" in chat.out, "the failure is announced", timeout_s=180)


def test_release_starts_as_fast_as_a_writable_folder(sites: tuple[Site, Site]) -> None:
    site, _ = sites
    site.run(commands("Deploy and release")[0])

    writable_s = start_cpu_s(site, f"{TIME_ZONES} SECRET_KEY=x DATABASE_URL=postgresql:///shop")
    assert start_cpu_s(site, "waypost exec web --") <= 1.2 * writable_s


def test_staging_canary_and_restore_across_a_migration(sites: tuple[Site, Site]) -> None:
    site, staging = sites
    first, create_user, release, _ = commands("Deploy and release")
    *backup, restore_rows, restore_uploads, migrate = commands("Back up and restore")

    def shell(code: str, options: str = "--ssh m1") -> str:
        return site.run(SHELL.format(options=options, code=code))

    site.run(first)
    site.run(f"{create_user} --noinput --username ann --email ann@example.com")
    visitor = Visitor(site.machine)
    visitor.upload("kept.txt")
    site.run("; ".join(["HOME=/srv", *backup]))
    site.run("systemctl start --all --state=loaded 'shop-dump@*.service'")
    site.run("pg_restore --list /var/lib/shop-dump/*.dump | grep auth_user")

    django.edit(site, "second-release")
    add_model(site)
    site.run(f"{TIME_ZONES} SECRET_KEY=x .venv/bin/python manage.py makemigrations")

    [deploy_staging] = commands("Add staging")
    site.run(deploy_staging)
    tester = Visitor(staging.machine, "staging.local")
    assert tester.upload("trial.txt") == "TRIAL.TXT by second-release"
    assert not shell(USERS, "--ssh s1 --namespace staging")
    assert visitor.get("/") == "first-release"

    with site.machine.start(f"cd {PROJECT}; {release} 2>&1") as command:
        pages = {visitor.get("/", "--fail")}
        while command.is_running:
            pages.add(visitor.get("/", "--fail"))
        result = command.wait()
    assert result.code == 0, result.out
    assert re.search(r"(?m)^web \S+: accepted", result.out), result.out
    assert pages == {"first-release", "second-release"}

    shell('Note.objects.create(author=User.objects.create(username="bob"))')
    site.run("waypost exec web -- rm media/kept.txt")
    site.run(f"HOME=/srv; {restore_rows}; {restore_uploads}; {migrate}")
    assert shell(f"{USERS}; print(Note.objects.count())").split() == ["ann", "0"]
    assert visitor.get("/media/kept.txt") == "kept.txt"
    assert visitor.upload("later.txt") == "LATER.TXT by second-release"
