"""A server has its hook and its tracer, whichever of them is set up first."""

import os
import sys
from pathlib import Path

import pytest

import waypost
from tests.interop.deploy.plain_servers import GUNICORN, INSTRUMENT, RUN, served
from tests.support.downloads import from_pypi
from tests.support.processes import run_process
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),  # The first test installs the packages.
]
PINS = (
    "ddtrace==4.18.1",
    "fastapi==0.115.12",  # The newest versions need a newer OpenTelemetry.
    "sentry-sdk==3.1.0",
    "opentelemetry-distro==0.66b2",
    *(f"opentelemetry-instrumentation-{name}==0.66b2" for name in ("fastapi", "flask", "requests")),
)
ENV = {
    "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "0",
    "DD_REMOTE_CONFIGURATION_ENABLED": "0",
    **{f"OTEL_{kind}_EXPORTER": "none" for kind in ("TRACES", "METRICS", "LOGS")},
}
SERVERS = {
    "fastapi": ("FastAPI()", "uvicorn plain_apps:app --port PORT"),
    # Under ddtrace 4.16, the control socket of gunicorn 27 logs a traceback even without Waypost.
    "flask": ("Flask('app')", f"{GUNICORN}:app --threads 4 --no-control-socket"),
}
TRACERS = {
    "opentelemetry-instrument": """
from opentelemetry.trace import get_current_span
trace_id = lambda: get_current_span().get_span_context().trace_id
""",
    "ddtrace-run": """
from ddtrace.trace import TraceFilter, tracer
class Discard(TraceFilter):
    process_trace = lambda *_: None
tracer.configure(trace_processors=[Discard()])
trace_id = lambda: tracer.current_span().trace_id
""",
    "sentry": """
import sentry_sdk
from sentry_sdk.integrations import fastapi, flask, starlette
class Discard(sentry_sdk.Transport):
    capture_envelope = lambda *_: None
sentry_sdk.init(
    "http://key@sentry.invalid/1", transport=Discard, traces_sample_rate=1,
    # Detection imports every installed LLM library. The default integration of http.client stays.
    auto_enabling_integrations=False,
    integrations=[
        fastapi.FastApiIntegration(), flask.FlaskIntegration(), starlette.StarletteIntegration()
    ],
)
trace_id = lambda: sentry_sdk.get_current_span().trace_id
""",
}
ROUTES = """
@app.get("/inner")
def inner():
    return [trace_id()]
@app.get("/")
def outer():
    assert requests.get("http://orders.waypost/inner").json() == [trace_id()] != [0]
    return []
"""


@pytest.mark.parametrize("order", [1, -1], ids=["waypost-first", "tracer-first"])
@pytest.mark.parametrize("tracer", TRACERS)
@pytest.mark.parametrize("framework", SERVERS)
async def test_server_continues_a_trace_reports_and_drains(
    framework: str, tracer: str, order: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    packages, (app, command) = from_pypi(*PINS), SERVERS[framework]
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)
    for name, value in ENV.items():
        monkeypatch.setenv(name, value)
    prefix, setup = " ".join([RUN, str(packages / "bin" / tracer)][::order]), TRACERS[tracer]
    if tracer == "sentry":  # It has no command, so it can only precede the function.
        prefix, setup = (RUN, setup) if order == 1 else ("", setup + INSTRUMENT)
    setup += f"\nimport requests, {framework}\napp = {framework}.{app}{ROUTES}"

    async with served(f"{prefix} {command}", tmp_path, setup) as server:
        await wait_until(server.is_ready, "the server is ready")
        assert await server.get() == 200
        await wait_until(lambda: server.reports.total().requests == 2, "both are reported")
        async with (
            waypost.connect(server.reports.address) as client,
            client.watch("orders") as watch,
        ):
            await watch.take()
            await server.stop()
            assert (await anext(watch)).record.health == "draining"

        assert server.process.err.count("It found") == 1


def test_timeouts_work_after_ddtrace_unloads_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(packages := from_pypi(*PINS)), prepend=os.pathsep)
    code = "import waypost._client.core, asyncio as a; a.run(a.wait_for(a.Event().wait(), 0.01))"
    env = os.environ | ENV | {"DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE": "1"}

    result = run_process([packages / "bin/ddtrace-run", sys.executable, "-c", code], env=env)

    assert "TimeoutError" in result.err.splitlines()
