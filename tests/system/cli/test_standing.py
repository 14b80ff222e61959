"""``run --confirmation`` stops, holds and skips real programs."""

import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli, Process
from tests.support.secured import connection_string_for
from tests.support.standings import confirm, put_record, record_on
from waypost._server.app import Server
from waypost._server.catalog.configuration.runs import split_runs

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only systemd confirms programs.")

FILE = f"""
[services.db.run]
command = "{sys.executable} -u -m http.server --bind 127.0.0.1 $PORT"
host = "127.0.0.1"
[workers.mail]
command = "sh -c 'trap \\"echo ignored\\" USR1; echo started; while :; do sleep 0.1; done'"
stop_signal = "USR1"
drain = "1s"
[jobs.backup]
command = "sh -c 'echo started; read line'"
"""
WHY = "db r1 must not run on m1, because a later deploy has succeeded, and did not"


@pytest.fixture
def server(cli: Cli) -> Iterator[Server]:
    (cli.directory / "a.toml").write_text(FILE)
    confirm(cli.directory / "confirmation.json", 1)
    with server_in_thread(secured_config(cli.directory / "data")) as thread:
        yield thread.server


def start(cli: Cli, server: Server, name: str) -> Process:
    arguments = "run", "--file", "a.toml", "--confirmation", "confirmation.json", name
    return cli.start(
        *arguments, server=connection_string_for(server), cwd=cli.directory, stdin=subprocess.PIPE
    )


def test_superseded_service_is_drained_and_stopped(cli: Cli, server: Server) -> None:
    with start(cli, server, "db") as service:
        service.wait_for_stderr("registered")
        put_record(record_on("m2", 2), server)
        result = service.wait()

    assert result.code == -signal.SIGTERM
    assert result.err.index(WHY) < result.err.index("Drained")
    assert not list(server.node.catalog.records("db"))


def test_worker_gets_its_stop_signal_and_is_then_killed(cli: Cli, server: Server) -> None:
    with start(cli, server, "mail") as worker:
        worker.wait_for_stdout("started")
        put_record(record_on("m2", 2), server)
        result = worker.wait()

    assert "ignored" in result.out
    assert result.code == -signal.SIGKILL


def test_held_program_starts_when_it_is_confirmed_again(cli: Cli, server: Server) -> None:
    put_record(record_on("m2", 2), server)
    with start(cli, server, "mail") as worker:
        worker.wait_for_stderr("To bring m1 back")
        assert not worker.out

        confirm(cli.directory / "confirmation.json", 3)
        worker.wait_for_stdout("started")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_ends_the_wait(cli: Cli, server: Server, number: int) -> None:
    put_record(record_on("m2", 2), server)
    with start(cli, server, "mail") as worker:
        worker.wait_for_stderr(WHY)
        worker.send_signal(number)
        result = worker.wait()

    assert (result.code, result.out) == (0, "")
    assert len(result.err.splitlines()) == 1


def test_trial_starts_although_the_record_is_newer(cli: Cli, server: Server) -> None:
    put_record(record_on("m2", 2), server)
    (cli.directory / "confirmation.json").unlink()
    with start(cli, server, "mail") as worker:
        worker.wait_for_stdout("started")


def test_superseded_job_is_skipped(cli: Cli, server: Server) -> None:
    cli.run("apply", str(cli.directory / "a.toml"), server=connection_string_for(server))
    put_record(record_on("m2", 2), server)
    with start(cli, server, "backup") as job:
        result = job.wait()

    assert (result.code, result.out) == (0, "")
    assert WHY in result.err
    assert "backup" in server.node.catalog.declarations.jobs
    assert not server.node.catalog.declarations.runs.get("backup")


def test_running_job_finishes(cli: Cli, server: Server) -> None:
    with start(cli, server, "backup") as job:
        job.wait_for_stdout("started")
        with start(cli, server, "mail") as later_worker:
            later_worker.wait_for_stdout("started")
            put_record(record_on("m2", 2), server)
            later_worker.wait()

        job.write_line("done")
        assert job.wait().code == 0


def test_renamed_host_records_runs_under_its_confirmed_name(cli: Cli, server: Server) -> None:
    cli.run("apply", str(cli.directory / "a.toml"), server=connection_string_for(server))
    confirm(cli.directory / "confirmation.json", 1, machine="former-name")
    with start(cli, server, "backup") as job:
        job.write_line("done")
        assert job.wait().code == 0

    _, ended = split_runs(server.node.catalog, "backup")
    assert [run.host for run in ended] == ["former-name"]
