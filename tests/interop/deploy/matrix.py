"""Run rows of the support matrix, each in its own network namespaces. See ``rows.py``.

python -m tests.interop.deploy.matrix [--record] [--jobs N] [ROW ...]
"""

import argparse
import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import waypost
from tests.interop.deploy import support_page
from tests.interop.deploy.fleet import START_TIMEOUT_S, Fleet, empty_fleet
from tests.interop.deploy.rows import ROWS, TASKS, Row
from tests.interop.deploy.trials import traffic
from tests.support.callers import CALLERS, caller
from tests.support.namespaces import Network, run_in_namespace
from tests.support.waiting import wait_until

ROLLING_RESTARTS = 3
MACHINES = "ab"
"""Two replicas are the hardest case, because each receives all traffic while the other restarts."""
CALLS_PER_S = 40
"""At a higher rate, calls on an overloaded machine would queue until they time out."""
ROW_TIMEOUT_S = 500
"""A row needs less than a minute on an idle machine."""
CLEAN_EXITS = (0, -signal.SIGTERM, 128 + signal.SIGTERM)
"""Some servers raise SIGTERM again after a graceful shutdown, and a shell reports that as 143."""
_ANNOUNCEMENT = re.compile("Waypost registered orders/")
_COMMAND_WARNING = re.compile("waypost: (?!Waiting up to)")
"""Matches the messages of ``waypost run``, except for its progress during a shutdown."""
_GATEWAY = "10.77.0.254"


def passes(row: Row) -> bool:
    """Run a row in a new process and network. The process prints the reason for a failure."""
    result = run_in_namespace("tests.interop.deploy.matrix", "--inside", row.name)
    print(result.out, end="")
    return result.code == 0


async def _run(row: Row) -> None:
    with Network(MACHINES) as network:
        async with (
            asyncio.timeout(ROW_TIMEOUT_S),
            empty_fleet(row.command, len(MACHINES), network) as fleet,
        ):
            # The network guard is off in a namespace, so its sitecustomize module is not needed.
            paths = [Path(__file__).with_name("log_recorder"), Path(__file__).parent]
            fleet.environment["PYTHONPATH"] = os.pathsep.join(
                filter(None, [*map(str, paths), os.environ.get("PYTHONPATH")])
            )
            with _broker(row, fleet):
                await (_check_refusal if row.refusal else _check_restarts)(row, fleet)


@contextmanager
def _broker(row: Row, fleet: Fleet) -> Iterator[None]:
    if row.clients != TASKS:
        yield
        return
    fleet.environment["CELERY_BROKER_URL"] = f"redis://{_GATEWAY}"
    command = ["redis-server", "--bind", _GATEWAY, "--protected-mode", "no", "--save", ""]
    with subprocess.Popen(command, cwd=fleet.folder, stdout=subprocess.PIPE, text=True) as redis:
        try:
            assert any("Ready to accept connections" in line for line in redis.stdout or ())
            yield
        finally:
            redis.kill()


async def _check_refusal(row: Row, fleet: Fleet) -> None:
    fleet.spawn(port := fleet.ports[0])
    await wait_until(
        lambda: fleet.processes[port].poll() is not None or fleet.records, timeout_s=START_TIMEOUT_S
    )
    assert not fleet.records, "The server was registered."
    assert fleet.processes[port].returncode, "The server exited with code 0."
    assert row.refusal in fleet.log, f"The output does not contain {row.refusal!r}."


async def _check_restarts(row: Row, fleet: Fleet) -> None:
    async with _history(fleet) as history:
        await fleet.start(*fleet.ports)
        if row.clients == CALLERS and row.worker != "no hook":
            await _check_rejection(fleet, fleet.ports[0])
        async with traffic(fleet, row.clients, CALLS_PER_S) as calls:
            for port in fleet.ports * ROLLING_RESTARTS:
                await _wait_for_request(fleet, port)
                await _stop(row, fleet, port)
                await fleet.start(port)
            await _wait_for_request(fleet, fleet.ports[-1])
        assert calls.failed == {"GET": [], "POST": []}, calls.failed
        assert not fleet.posted_twice(), f"These POSTs ran twice: {fleet.posted_twice()}"
        await asyncio.gather(*(_stop(row, fleet, port) for port in fleet.ports))
        await wait_until(lambda: all(states[-1] == "down" for states in history.values()))

    # The broker holds the tasks for a Celery worker, so the worker has no traffic to drain.
    states = ["passing", "down"] if row.clients == TASKS else ["passing", "draining", "down"]
    starts = 1 + ROLLING_RESTARTS
    assert history == {fleet.host_of(port): states * starts for port in fleet.ports}, history
    _check_logs(fleet, starts * len(fleet.ports))


async def _check_rejection(fleet: Fleet, port: int) -> None:
    """Check that the hook rejects a call for another service, whose body fills all buffers."""
    balancer = waypost.Balancer(f"static:billing={fleet.host_of(port)}:{port}")
    async with caller("httpx", balancer) as call:
        for body in (b"small", bytes(8 << 20), None):
            try:
                result: object = await call("POST", "http://billing/", body)
            except Exception as error:
                result = error
            assert "has rejected the call" in str(result), repr(result)


def _check_logs(fleet: Fleet, starts: int) -> None:
    lines = fleet.log.splitlines()
    announcements = [line for line in lines if _ANNOUNCEMENT.search(line)]
    assert len(announcements) == starts, f"Expected one line per start: {announcements}"
    warnings = (fleet.folder / "warnings").read_text().splitlines()
    warnings += filter(_COMMAND_WARNING.match, lines)
    warnings += [line for line in lines if waypost.__path__[0] in line]  # Frames of tracebacks.
    assert not warnings, warnings


@asynccontextmanager
async def _history(fleet: Fleet) -> AsyncIterator[dict[str, list[str]]]:
    """Collect the successive states of the instances on each host, as a consumer sees them."""
    history: dict[str, list[str]] = {}

    async def collect(changes: AsyncIterator[waypost.Change]) -> None:
        async for change in changes:
            record = change.record
            state = "suspect" if record.suspect else record.health
            state = "down" if change.kind == "down" else state
            states = history.setdefault(record.instance.host, [])
            if change.kind == "up" or states[-1] != state:
                states.append(state)

    async with fleet.client.watch("orders") as watch:
        task = asyncio.create_task(collect(watch))
        try:
            yield history
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


async def _wait_for_request(fleet: Fleet, port: int) -> None:
    (marker := fleet.folder / f"served-{port}").unlink(missing_ok=True)
    await wait_until(marker.exists)


async def _stop(row: Row, fleet: Fleet, port: int) -> None:
    """Stop a replica, and check that it exits cleanly and leaves no process or instance behind."""
    await fleet.stop(port)
    process, host = fleet.processes[port], fleet.host_of(port)
    code = process.returncode
    assert code in (*CLEAN_EXITS, row.exit_code), f"The server exited with code {code}."
    await wait_until(lambda: not _is_session_running(process.pid))
    await wait_until(lambda: all(record.instance.host != host for record in fleet.records))


def _is_session_running(session: int) -> bool:
    states = subprocess.getoutput(f"ps -o state= --sid {session}").split()
    return any(state != "Z" for state in states)


def main() -> None:
    rows = {row.name: row for row in ROWS}
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Rows: {' '.join(rows)}")
    parser.add_argument("rows", nargs="*", default=list(rows), metavar="ROW")
    parser.add_argument("--record", action="store_true", help="publish the results in the docs")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="rows to run at once")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - rows.keys():
        parser.error(f"Unknown rows: {' '.join(unknown)}. Choose from {' '.join(rows)}.")
    if arguments.inside:
        asyncio.run(_run(rows[arguments.rows[0]]))
        return
    failed = []
    selected = [rows[name] for name in arguments.rows]
    with ThreadPoolExecutor(arguments.jobs) as pool:
        results = zip(selected, pool.map(passes, selected), strict=True)
        for number, (row, passed) in enumerate(results, 1):
            if not passed:
                failed.append(row.name)
            if arguments.record:
                support_page.record(row, passed=passed)
            result = "passed" if passed else "FAILED"
            print(f"[{number}/{len(selected)}] {row.name} {result}", flush=True)
    sys.exit(f"Failed rows: {' '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
