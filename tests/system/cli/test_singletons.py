"""``run --file`` runs a singleton only with its lock, and a scheduled one once for each time."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli, Process
from tests.support.secured import connection_string_for
from tests.support.standings import confirm, put_record, record_on
from tests.support.waiting import poll_until
from waypost import connect
from waypost._apps.run import claims
from waypost._apps.run.claims import Claims, Skipped
from waypost._base.protocol.native.programs import LOST_LOCK
from waypost._client.blocking import BlockingRegistry
from waypost._server.app import Server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only systemd confirms programs.")
needs_systemd = pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")

FILE = """
[workers.beat]
command = "sh beat.sh"
stop_signal = "USR1"
drain = "10m"
singleton = true
[jobs.report]
command = "sh -c 'echo started; read line'"
schedule = "yearly UTC"
singleton = true
"""
BEAT = 'trap "echo stopping" USR1; echo token $WAYPOST_LOCK_TOKEN; until read line; do :; done'
REPORT_KEY = "waypost/singleton/report"
LONG_AGO = "2020-06-01T00:00:00+00:00 earlier"

type Start = Callable[..., Process]


@pytest.fixture
def node(cli: Cli) -> Iterator[Server]:
    (cli.directory / "a.toml").write_text(FILE)
    (cli.directory / "beat.sh").write_text(BEAT)
    confirm(cli.directory / "confirmation.json", 1)
    with server_in_thread(secured_config(cli.directory / "data"), http_port=None) as thread:
        server = connection_string_for(thread.server)
        result = cli.run("apply", str(cli.directory / "a.toml"), server=server)
        assert result.code == 0, result
        yield thread.server


@pytest.fixture
def operator(node: Server) -> Iterator[BlockingRegistry]:
    with connect(connection_string_for(node), cache_dir=None) as registry:
        yield registry


@pytest.fixture
def start(cli: Cli, node: Server) -> Iterator[Start]:
    """Return a function that starts a program with the smallest grants, as its unit does."""
    for name in "beat", "report":
        issue_token(cli, node, "rotate", name)

    def start(name: str, *, is_deployed: bool = True, **more: Any) -> Process:
        options = ("--confirmation", "confirmation.json") if is_deployed else ()
        env = {"TRIGGER_UNIT": "report.timer"} | more.pop("env", {})
        more = {"server": f"@{cli.directory / name}.token", "stdin": subprocess.PIPE} | more
        process = cli.start(
            "run", "--file", "a.toml", *options, name, cwd=cli.directory, env=env, **more
        )
        return processes.enter_context(process)

    with ExitStack() as processes:
        yield start


def issue_token(cli: Cli, node: Server, command: str, name: str, *grants: str) -> None:
    arguments = command, name, *grants, "--output", f"{cli.directory / name}.token"
    result = cli.run(*arguments, server=connection_string_for(node))
    assert result.code == 0, result


def runs_of(node: Server, name: str) -> list[Any]:
    return list(node.node.catalog.declarations.runs.get(name, ()))


def test_standby_takes_over_after_the_drain(start: Start, node: Server) -> None:
    first = start("beat")
    first_token = int(first.read_line().split()[1])
    second = start("beat")
    second.wait_for_stderr("The worker beat stands by for its lock.")
    poll_until(lambda: len(runs_of(node, "beat")) == 2)

    first.send_signal(signal.SIGTERM)
    first.wait_for_stdout("stopping")
    assert not second.out
    first.write_line("")

    assert first.wait().code == 0
    assert int(second.read_line().split()[1]) > first_token
    second.wait_for_stderr("is now active")


def test_loss_overrides_the_drain_and_is_recorded(cli: Cli, start: Start, node: Server) -> None:
    worker = start("beat")
    worker.wait_for_stdout("token")

    # The program loses its grant for the lock, but can still record its run.
    (cli.directory / "a.toml").write_text(FILE.replace("singleton = true", ""))
    arguments = "apply", str(cli.directory / "a.toml"), "--anyway"
    applied = cli.run(*arguments, server=connection_string_for(node))
    assert applied.code == 0, applied

    result = worker.wait()

    assert result.code == 76
    assert "stopping" in result.out
    assert LOST_LOCK in result.err
    assert [run.failure for run in runs_of(node, "beat")] == [LOST_LOCK]


def test_standby_without_its_grant_says_so_and_stops_cleanly(
    cli: Cli, start: Start, node: Server
) -> None:
    issue_token(cli, node, "allow", "keyless", "--register", "beat")
    worker = start("beat", server=f"@{cli.directory}/keyless.token")
    worker.wait_for_stderr("stands by")
    worker.send_signal(signal.SIGTERM)

    result = worker.wait()

    assert (result.code, result.out) == (0, "")
    (line,) = result.err.splitlines()
    assert "waypost/singleton/beat" in line
    assert [run.failure for run in runs_of(node, "beat")] == [""]


def test_superseded_standby_never_starts(
    start: Start, node: Server, operator: BlockingRegistry
) -> None:
    with operator.lock("waypost/singleton/beat"):
        worker = start("beat")
        worker.wait_for_stderr("stands by")
        put_record(record_on("m2", 2), node)

    result = worker.wait()

    assert (result.code, result.out) == (0, "")
    assert "must not run on m1" in result.err


@pytest.mark.parametrize(
    "more", [{"env": {"WAYPOST_REGISTER": "0"}}, {"server": "static:db=127.0.0.1:1"}]
)
def test_singleton_is_refused_without_a_registry(start: Start, more: dict[str, Any]) -> None:
    result = start("beat", is_deployed=False, **more).wait()

    assert (result.code, result.out) == (64, "")
    assert "needs a lock" in result.err


@needs_systemd
def test_one_of_several_machines_runs_a_time(
    start: Start, node: Server, operator: BlockingRegistry
) -> None:
    operator.put_key(REPORT_KEY, LONG_AGO)
    with operator.lock(REPORT_KEY):
        jobs = [start("report"), start("report")]
        for job in jobs:
            job.wait_for_stderr("waits for its lock")
        assert not runs_of(node, "report")

    # The other machine does not wait for the end of the run.
    (skipped,) = poll_until(lambda: [job for job in jobs if not job.is_running])
    (running,) = set(jobs) - {skipped}
    running.wait_for_stdout("started")
    running.write_line("")
    assert running.wait().code == 0

    for result in skipped.wait(), start("report").wait():
        assert (result.code, result.out) == (0, "")
        assert "is skipped on this machine. A run has started at" in result.err
    (run,) = runs_of(node, "report")
    assert run.exit_code == 0
    assert run.due_in_ms


@needs_systemd
def test_without_a_valid_claim_the_times_count_from_the_deploy(
    cli: Cli, start: Start, operator: BlockingRegistry
) -> None:
    result = start("report").wait()
    assert (result.code, result.out) == (0, "")
    assert "The next run is due at" in result.err

    os.utime(cli.directory / "confirmation.json", (0, 0))
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    for value in b"\xff", f"{tomorrow.isoformat()} other":
        operator.put_key(REPORT_KEY, value)
        job = start("report")
        job.wait_for_stdout("started")
        job.write_line("")
        assert job.wait().code == 0


def test_job_fails_if_systemd_cannot_tell_whether_it_is_due(
    cli: Cli, start: Start, node: Server
) -> None:
    analyze = cli.directory / "systemd-analyze"
    analyze.write_text("#!/bin/sh\nexit 1\n")
    analyze.chmod(0o755)

    result = start("report", env={"PATH": f"{cli.directory}:{os.environ['PATH']}"}).wait()

    assert (result.code, result.out) == (1, "")
    (run,) = runs_of(node, "report")
    assert "'systemd-analyze calendar' has failed" in run.failure
    assert run.failure in result.err


def test_run_by_hand_takes_the_lock_and_claims_no_time(
    start: Start, operator: BlockingRegistry
) -> None:
    operator.put_key(REPORT_KEY, LONG_AGO)
    with operator.lock(REPORT_KEY):
        job = start("report", is_deployed=False)
        job.wait_for_stderr("waits for its lock")
    job.wait_for_stdout("started")
    job.write_line("")

    assert job.wait().code == 0
    key = operator.key(REPORT_KEY)
    assert key is not None
    assert key.text == LONG_AGO


@needs_systemd
async def test_claim_counts_only_for_its_run_and_with_a_right_clock(
    cli: Cli, node: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect(connection_string_for(node), cache_dir=None) as registry:

        def claims_of(run_id: str) -> Claims:
            return Claims(registry, REPORT_KEY, "yearly UTC", run_id, cli.directory / "missing")

        with monkeypatch.context() as patch:
            patch.setattr(claims, "time", SimpleNamespace(time=lambda: time.time() + 600))
            with pytest.raises(Skipped, match="ahead of the registry"):
                await claims_of("early").claim()

        await claims_of("first").claim()
        await claims_of("first").claim()  # As after a lost response.
        with pytest.raises(Skipped, match="A run has started"):
            await claims_of("second").claim()
