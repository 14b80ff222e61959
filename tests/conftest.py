"""The pytest configuration that all tests share."""

import asyncio
import gc
import os
import shutil
import signal
import tempfile
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = [
    "tests.support.async_runner",
    "tests.support.network_guard.plugin",
    "tests.virtual.plugin",
    "tests.support.forked_workers",
    "tests.support.cpu_times",
    "tests.support.extensions",
    "tests.gate",
    "tests.support.access",
]

# These modules make checks for their tests, so their failures should show the values too.
pytest.register_assert_rewrite(
    "tests.compat.across.system.hostile_tenant",
    "tests.unit.consensus.core.timed_cluster",
    "tests.unit.integrations.outcome_recorder",
    "tests.unit.server.api.rest.event_streams",
)

LONGEST = (
    "interop/dns/test_outage.py",
    "system/deployment/systemd/test_tutorial.py",
    "system/upgrades",
)
"""These tests wait for minutes, so they start first and overlap with the others."""
ON_SERVER_LOOP = (
    *(f"compat/{name}/unit" for name in ("across", "agent", "consul", "eureka", "nacos", "xds")),
    "compat/consul/system/test_watchers.py",
    "system/api",
    "system/docs/test_protocol.py",
    "system/etcd",
    "system/features",
    "system/processes/test_fanout.py",
    "compat/across/system/test_hostile_tenant.py",
    "unit/security",
    "unit/server/api",
    "unit/server/features/checks",
    "unit/server/registry/sites",
)
"""Tests that run on the server's event loop (uvloop). All others run on asyncio's."""
_TESTS = Path(__file__).parent.as_posix()

# Hypothesis's two time limits would fail at random on a busy machine. A test's own ``settings``
# inherit from the profile, so they need not repeat this.
_UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
# The tests always try the same examples, so only a change can cause a failure. ``make prove`` tries
# new ones.
settings.register_profile("waypost", _UNTIMED, max_examples=30, derandomize=True)
settings.register_profile("explore", _UNTIMED, max_examples=300, derandomize=False)
settings.load_profile("waypost")

# With the default threshold, the collector spends 3% of a run on objects that are still in use.
gc.set_threshold(50_000)

# A shell starts background jobs with SIGINT ignored, and subprocesses would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Subprocesses must buffer their output, as they do for users.
os.environ.pop("PYTHONUNBUFFERED", None)
# The tests' HTTP clients would send even local requests through the developer's proxy.
for _name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[_name]
# The developer's terminal may still point at a registry, such as the tutorial's.
os.environ.pop("WAYPOST", None)
os.environ.pop("WAYPOST_NAMESPACE", None)
# No node may use the developer's state folder. One that outlives a test cannot create this path,
# and therefore stays in memory.
os.environ["XDG_STATE_HOME"] = f"{__file__}/state"


@pytest.fixture(autouse=True)
def _own_state_folder() -> Iterator[None]:
    """Give each test its own folder for the data of a ``waypost serve`` without ``--data-dir``."""
    folder = Path(tempfile.gettempdir(), f"waypost-state-{uuid.uuid4().hex}")  # A node creates it.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder))
        yield
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(autouse=True)
def client_faults() -> Iterator[dict[str, float]]:
    """Fail a test in which the client survived a fault, unless the test clears the result."""
    from waypost._base.os.safe_logging import faults

    faults.clear()
    yield faults
    assert not faults, "The client has logged an unexpected error."


@pytest.fixture(autouse=True)  # Any test can then parametrize it without requesting it.
def loop_factory(request: pytest.FixtureRequest) -> Callable[[], asyncio.AbstractEventLoop]:
    """Choose the event loop of an async test."""
    if request.node.get_closest_marker("virtual_time"):
        from tests.virtual.plugin import new_virtual_loop

        return lambda: new_virtual_loop(request.node)
    if _entry_for(request.path, ON_SERVER_LOOP):
        from waypost._base.net.event_loop import new_event_loop

        return new_event_loop
    return asyncio.new_event_loop


@pytest.fixture(autouse=True)
def _forget_served_names() -> None:
    """Keep a server hook of an earlier test from naming this test's consumers."""
    from waypost._client.consumer import consumer_name

    consumer_name.served.clear()


@pytest.fixture(scope="session")
def _waypost_switch() -> Callable[..., None]:
    """Keep ``waypost_registry`` from patching the libraries, which could mask a bad adapter."""
    return lambda **_: None


@pytest.fixture
def operator_socket_access(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the tests use a node's Unix socket even as the user "nobody", which a node refuses."""
    monkeypatch.setattr("waypost._base.net.operator_socket._UNMAPPED_UID", -1)


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> None:
    """Exclude everything that outlives a test module from garbage collection.

    Every async test ends with a full collection, which would otherwise become slower with each
    import and test report, and take half of the run's time.
    """
    gc.collect()
    gc.freeze()


def _entry_for(path: Path, entries: Iterable[str]) -> str:
    """Return the first of the folders and files below ``tests/`` that contains a path, or ""."""
    # Path.is_relative_to would take seconds in all.
    name = f"{path.as_posix()}/".removeprefix(f"{_TESTS}/")
    return next((entry for entry in entries if name.startswith(f"{entry}/")), "")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reject duplicate test ids, and choose the order of the tests."""
    names = Counter(item.nodeid for item in items)
    if twice := [name for name, count in names.items() if count > 1]:
        raise pytest.UsageError(f"parallel workers would run only one test of each name: {twice}")
    items.sort(key=lambda item: not _entry_for(item.path, LONGEST))
