"""Tests for script health checks, including scripts that misbehave."""

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.processes import is_alive
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._client.probes.script_probe import PRINTED_BYTES_MAX, Scripts
from waypost._server.transport.dialer import Dialer
from waypost.model._limits import OUTPUT_BYTES_MAX


def script(*args: str, timeout_ms: int = 60_000) -> Check:
    return Check("c", kind="script", args=args, runs_on="n", timeout_ms=timeout_ms)


async def run_script(*args: str, timeout_ms: int = 60_000) -> ProbeResult:
    return await Probes(Dialer(), Scripts()).probe(script(*args, timeout_ms=timeout_ms))


@pytest.mark.parametrize(
    ("code", "status"), [(0, "passing"), (1, "warning"), (2, "critical"), (127, "critical")]
)
async def test_exit_code_sets_the_status_and_both_streams_are_kept(code: int, status: str) -> None:
    result = await run_script("sh", "-c", f"echo fine; echo indeed >&2; exit {code}")

    assert result == ProbeResult(status, "fine\nindeed\n", is_answered=True)


async def test_silent_script_reports_its_exit_code() -> None:
    assert await run_script("false") == ProbeResult(
        "warning", "false exited with code 1.", is_answered=True
    )


async def test_missing_program_is_critical() -> None:
    result = await run_script("/no/such/program")

    assert result.status == "critical"
    assert "Could not start /no/such/program" in result.output


async def test_arguments_are_not_interpreted_by_a_shell() -> None:
    assert await run_script("echo", "$HOME; false") == ProbeResult(
        "passing", "$HOME; false\n", is_answered=True
    )


async def test_script_gets_no_stdin_and_no_credentials(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("WAYPOST_ETCD_PASSWORD", "secret")
    monkeypatch.setenv("HERE", "too")

    assert (await run_script("sh", "-c", "cat; env")).output.count("secret") == 0
    assert "HERE=too" in (await run_script("env")).output


@pytest.mark.timeout(300)  # The jump of the clock counts toward the timeout.
@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop])
async def test_timeout_kills_the_script_and_its_children(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (pids := tmp_path / "pids").touch()
    code = f"echo begun; sleep 100 & echo $! >> {pids}; echo $$ >> {pids}; wait"
    probe = asyncio.create_task(run_script("sh", "-c", code, timeout_ms=50_000))
    await wait_until(lambda: pids.read_text().count("\n") == 2, "both processes run")
    await asyncio.sleep(0)  # The probe reads the output in the next iteration.

    # Virtual time cannot run a subprocess, so the real loop's clock jumps to the timeout.
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: time.monotonic() + 50)

    result = await probe
    assert (result.status, result.is_slow) == ("critical", True)
    assert result.output == "sh timed out after 50 s.\nbegun\n"
    await wait_until(
        lambda: not any(is_alive(int(pid)) for pid in pids.read_text().split()),
        "both processes have exited",
        timeout_s=30,
    )


async def test_probe_ends_although_a_child_holds_the_output_open(
    tmp_path: Path,
) -> None:
    pid = tmp_path / "pid"

    result = await run_script("sh", "-c", f"echo fine; sleep 100 & echo $! > {pid}")

    assert result == ProbeResult("passing", "fine\n", is_answered=True)
    left = int(pid.read_text())
    assert is_alive(left)
    os.kill(left, signal.SIGKILL)


async def test_long_output_is_truncated_and_endless_output_is_critical() -> None:
    result = await run_script(
        "sh", "-c", f"head -c {PRINTED_BYTES_MAX // 2} /dev/zero | tr '\\0' x; echo end"
    )
    assert result.status == "passing"
    assert result.output == "x" * (OUTPUT_BYTES_MAX - 4) + "end\n"

    flood = await run_script("yes", timeout_ms=60_000)
    assert (flood.status, flood.is_slow) == ("critical", False)


@pytest.mark.slow
async def test_concurrent_scripts_are_limited(tmp_path: Path) -> None:
    scripts = Scripts(at_once=2)
    code = f"mkdir {tmp_path}/$$; ls {tmp_path} | wc -l; sleep 0.1; rmdir {tmp_path}/$$"

    async def several() -> list[ProbeResult]:
        check = script("sh", "-c", code)
        return await asyncio.gather(*(scripts.run(check) for _ in range(6)))

    assert {each.output.strip() for each in (await several())} <= {"1", "2"}


async def test_canceled_probe_kills_its_script(tmp_path: Path) -> None:
    pid = tmp_path / "pid"

    code = f"echo $$ > {pid}.new; mv {pid}.new {pid}; sleep 100"
    task = asyncio.ensure_future(Scripts().run(script("sh", "-c", code)))
    await wait_until(pid.exists, "the script runs")
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await wait_until(lambda: not is_alive(int(pid.read_text())), "the script has exited")


@pytest.mark.parametrize("turns", range(12))
async def test_probe_can_be_canceled_at_any_point_of_its_start(turns: int) -> None:
    task = asyncio.ensure_future(Scripts().run(script("sleep", "100")))
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    async with asyncio.timeout(50):
        await asyncio.gather(task, return_exceptions=True)


async def test_scripts_are_disabled_by_default(tmp_path: Path) -> None:
    result = await Probes(Dialer()).probe(script("touch", str(tmp_path / "ran")))

    assert result.status == "critical"
    assert "--check-scripts" in result.output
    assert not (tmp_path / "ran").exists()
