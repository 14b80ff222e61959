"""Run the guide's deploy scripts, with the same releases on every platform."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.deploys import GUIDE, Call, failures
from tests.support.waiting import poll_until

Outcome = subprocess.CompletedProcess[str]
Deploy = Callable[[str], Outcome]
"""A function that changes only ``$RELEASE`` in the service's definition, and runs the script."""
SHORT_PLAN = GUIDE.files["orders.toml"].replace("true", 'true, steps = [25], hold = "20s"')
FAILURE_MAX_S = 80
"""Enough for a busy machine, but less than any platform's own deadline. systemd's is 90 s."""
REJECTED, CRASHED = "was rejected", "failed to start"


def write_files(directory: Path) -> None:
    for name, text in GUIDE.files.items():
        (directory / name).write_text(text)


def expect(deploy: Deploy, release: str, error: str = "") -> None:
    """Deploy a release, and print the time. The script must succeed, or fail with ``error``."""
    started_s = time.monotonic()
    result = deploy(release)
    took_s, output = time.monotonic() - started_s, result.stdout + result.stderr
    print(f"Release {release}: exit code {result.returncode} after {took_s:.1f} s.", flush=True)
    assert bool(result.returncode) == bool(error), output
    if error:
        assert error in output, output
        assert took_s < FAILURE_MAX_S, output


def check_releases(deploy: Deploy, calls: Callable[[], list[Call]], crashed: str = CRASHED) -> None:
    """Deploy each kind of release over the release "1.0", which ``shopper.py`` is calling."""

    def next_releases() -> set[str]:
        start = len(calls())
        poll_until(lambda: len(calls()) >= start + 60 or time.sleep(1))
        return {call.version for call in calls()[start:]}

    def wait_for_only(release: str) -> None:
        poll_until(lambda: next_releases() == {release}, f"only {release} gets calls")

    wait_for_only("1.0")
    serving = "1.0"
    steps = [("1.0", ""), ("crash", crashed), ("faulty", REJECTED), ("slow", ""), ("1.0", "")]
    for release, error in steps:
        expect(deploy, release, error)
        serving = serving if error else release
        wait_for_only(serving)
    assert {call.version for call in failures(calls())} == {"faulty"}
