"""Tests of ``waypost run`` with other commands that install a ``sitecustomize``."""

import sys
from pathlib import Path

import pytest

from tests.support.downloads import from_pypi
from tests.support.network_guard.plugin import guard_environment
from tests.support.processes import WAYPOST, Cli

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

PINS = (
    "ddtrace==4.18.1",
    "opentelemetry-instrumentation==0.66b2",
)
MODULES = {
    "ddtrace-run": "ddtrace",
    "opentelemetry-instrument": "opentelemetry.instrumentation.auto_instrumentation",
}


@pytest.mark.parametrize("is_tracer_first", [False, True])
@pytest.mark.parametrize("name", MODULES)
def test_both_commands_instrument_the_program(
    tmp_path: Path, name: str, is_tracer_first: bool
) -> None:
    installed, cli = from_pypi(*PINS), Cli(tmp_path)
    cli.env |= guard_environment(installed)
    cli.env |= {"DD_INSTRUMENTATION_TELEMETRY_ENABLED": "0", "DD_REMOTE_CONFIGURATION_ENABLED": "0"}
    tracer, run = [sys.executable, str(installed / "bin" / name)], [*WAYPOST, "run", "--"]
    command = tracer + run if is_tracer_first else run + tracer
    result = cli.spawn(sys.executable, "-c", "import sys; print(*sys.modules)", command=command)

    assert {MODULES[name], "waypost.integrations._instrument.program"} <= set(result.out.split())
