"""``apply`` declares workers and jobs, and ``run --file`` records them on a secured node."""

import socket
import sys
import tomllib
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.ports import free_port
from tests.support.processes import Cli, Process
from tests.support.secured import bearer
from tests.support.waiting import poll_until
from tests.system.cli.secured_site import Site
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._server.features.applications import programs

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="The programs need a shell.")

FILE = """
[workers.mail]
command = "sleep 600"
version = "r3"
min_instances = 2
[jobs.migrate]
command = "true"
[jobs.broken]
command = "true"
directory = "missing"
[jobs.seed]
command = "true"
only = "up"
"""


@pytest.fixture
def site(cli: Cli) -> Iterator[Site]:
    with server_in_thread(secured_config(cli.directory / "data")) as thread:
        (site := Site(cli, thread.server)).apply(FILE)
        yield site


def login(site: Site, name: str) -> str:
    return site.run("rotate", name, "--json").json["waypost"]


def start(cli: Cli, server: str | None, name: str, *command: str) -> Process:
    return cli.start(
        "run", "--file", "a.toml", name, "--", *command, server=server, cwd=cli.directory
    )


def listed(site: Site, kind: str, name: str) -> Any:
    return next(each for each in site.run("list", kind).json[kind] if each["name"] == name)


def problems(site: Site) -> dict[str, str]:
    return {e["subject"]: e["message"] for e in site.run("status").json["problems"]}


def test_programs_are_compared_exported_and_pruned(site: Site) -> None:
    exported = site.run("export").out
    document = tomllib.loads(exported)
    assert document["workers"] == {"mail": {"min_instances": 2}}
    assert document["jobs"] == {"broken": {}, "migrate": {}}
    assert site.send("diff", exported, "--prune").code == 0
    assert "+     min_instances = 3" in site.send("diff", FILE.replace("= 2", "= 3")).out

    assert "- [workers.mail]" in site.apply("[services]", "--prune").out
    assert site.run("list", "workers").json == {"workers": []}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[services.mail]", "already declared"),
        ('[jobs.x]\ncommand = "true"\ncalls = ["mail"]', "mail is a worker, which cannot be"),
        ('[jobs.x]\nversion = "1"', "jobs.x.command: The key is missing"),
        ('[jobs.x]\ncommand = "true"\nmin_instances = 1', "The key is unknown"),
    ],
)
def test_file_is_checked(site: Site, text: str, message: str) -> None:
    assert message in site.send("diff", FILE + text).err


@pytest.mark.parametrize(
    ("command", "code", "failure"),
    [
        (("sh", "-c", "exit 3"), 3, "exited with code 3"),
        (
            (sys.executable, "-c", "import signal; signal.raise_signal(9)"),
            137,
            "was killed by signal 9 (SIGKILL)",
        ),
        (("no-such-program",), 127, "could not be started"),
    ],
)
def test_failed_job_is_a_problem_until_a_run_succeeds(
    site: Site, command: tuple[str, ...], code: int, failure: str
) -> None:
    server = login(site, "migrate")
    assert listed(site, "jobs", "migrate")["state"] == "never ran"

    with start(site.cli, server, "migrate", *command) as job:
        job.wait()
    assert f"on {socket.gethostname()} {failure}" in problems(site)["migrate"]
    assert listed(site, "jobs", "migrate")["runs"][0]["exit_code"] == code

    with start(site.cli, server, "migrate") as job:
        assert job.wait() == (0, "", "")
    assert "migrate" not in problems(site)


@pytest.mark.parametrize("on_stop", ["exit 0", ":"], ids=["obeys", "must be killed"])
def test_job_fails_after_its_timeout(site: Site, on_stop: str) -> None:
    site.apply('[jobs.migrate]\ncommand = "true"\ntimeout = "1s"\ndrain = "1s"')
    script = f"trap 'echo stopped; {on_stop}' TERM; while true; do sleep 0.1; done"

    with start(site.cli, login(site, "migrate"), "migrate", "sh", "-c", script) as job:
        done = job.wait()

    assert (done.code, done.out) == (124, "stopped\n")
    assert "exceeded its timeout of 1s" in done.err
    assert "exceeded its timeout of 1s" in problems(site)["migrate"]


def test_job_with_an_invalid_table_has_failed(site: Site) -> None:
    with start(site.cli, login(site, "broken"), "broken") as job:
        assert "does not exist" in job.wait().err
    assert "could not be run" in problems(site)["broken"]


def test_program_records_and_sees_only_itself(site: Site) -> None:
    with start(site.cli, login(site, "mail"), "migrate", "sh", "-c", "exit 3") as job:
        done = job.wait()
    assert (done.code, done.err.count("lacks permission to record the runs of 'migrate'")) == (3, 1)
    assert listed(site, "jobs", "migrate")["state"] == "never ran"

    with start(site.cli, login(site, "broken"), "broken") as job:
        job.wait()
    assert site.run("list", "jobs", by="mail").json == {"jobs": []}
    assert "broken" not in site.run("status", by="mail").out
    assert "is a job" not in site.run("resolve", "broken", by="mail").err


def test_worker_is_listed_but_is_no_service(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "GRACE_NS", 0)
    server = login(site, "mail")
    headers = bearer(parse_connection_string(server).token)

    def get(path: str) -> str:
        url = f"http://{site.server.http_address}{path}"
        return httpx2.get(url, headers=headers).text

    with start(site.cli, server, "mail") as worker:
        poll_until(lambda: listed(site, "workers", "mail")["state"] == "degraded")
        assert listed(site, "workers", "mail")["runs"][0]["version"] == "r3"
        assert "1, needs 2" in site.cli.show("list", "workers", server=server).out
        assert 'kind="worker",program="mail",state="degraded"} 1' in get("/metrics")
        assert "'mail' is a worker" in site.run("resolve", "mail").err
        assert site.run("describe", "mail").code == 1
        assert "is a worker" in get("/api/v1/services/mail")
        assert site.run("list", "services").json["services"] == []
        assert 'service="mail"' not in get("/metrics")
        worker.stop()

    (run,) = listed(site, "workers", "mail")["runs"]
    assert (run["state"], run["exit_code"]) == ("ended", 143)


def test_job_is_quiet_without_a_registry(cli: Cli) -> None:
    (cli.directory / "a.toml").write_text(FILE)
    with start(cli, "static:", "migrate") as job:
        assert job.wait() == (0, "", "")
    with start(cli, f"127.0.0.1:{free_port()}", "migrate") as job:
        done = job.wait()
    assert (done.code, done.err.count("\n")) == (0, 1)
    assert "Cannot record the job migrate" in done.err
