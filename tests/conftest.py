"""Shared pytest configuration, and the assignment of tests to ``make`` targets (lanes).

Short in-process tests need no marker. ``make test`` runs them on any machine with Python. The other
lanes are selected by markers, which this module adds to whole directories. Individual tests can
also be marked by hand.
"""

import asyncio
import gc
import os
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from hypothesis import settings

pytest_plugins = ["tests.async_runner", "tests.network_guard.plugin"]

LANES = {
    "cli": "processes",
    "client/test_cluster.py": "processes",
    "system/console": "clients",
    "system/contract": "processes",
    "system/deploy": "clients",
    "docs": "processes",
    "system/real_clients": "clients",
    "server/engine/etcd": "processes",
    "server/cluster/test_peer_nodes.py": "processes",
    "server/cluster/test_joining_again.py": "processes",
    "server/cluster/test_member_search.py": "processes",
    "system/platforms": "processes",
    "system/procedures": "processes",
    "system/processes": "processes",
    "system/site": "clients",
    "system/security/test_members.py": "processes",
    "system/security/test_on_machines.py": "processes",
    "server/api/rest/test_schemathesis.py": "clients",
    "simulator": "processes",
    # These run pytest itself.
    "mutants": "processes",
    "network_guard": "processes",
    "test_async_runner.py": "processes",
    "testing/test_plugin.py": "processes",
    # These take long to run or to import.
    "consensus/storage/test_crash_points.py": "processes",
    "integrations/test_asgi_hook.py": "processes",
    "integrations/test_changed_libraries.py": "processes",
    "integrations/test_scenarios.py": "processes",
    "server/api/dns/test_fuzz.py": "processes",
    "server/api/native/test_fuzz.py": "processes",
    "server/probes/test_assignment.py": "processes",
    "server/registry/sites/test_spill_over.py": "processes",
    "system/security/test_hostile_tenant.py": "processes",
}
"""Folders and files of tests, and the lane that all tests in them belong to."""
LONGEST = "system/real_clients/dns/test_outage.py"
"""It waits for two minutes, so it starts first: others run meanwhile."""
ON_SERVER_LOOP = (
    "docs/test_protocol.py",
    "server/agent",
    "server/api",
    "server/probes",
    "server/registry/sites",
    "server/registry/test_check_operations.py",
    "system/processes/test_fanout.py",
    "system/security/test_hostile_tenant.py",
    "system/security/test_limits.py",
    "system/security/test_ways_in.py",
)
"""Tests that run on the server's event loop (uvloop). All others run on asyncio's."""
_TESTS = Path(__file__).parent.as_posix()

# A deadline for each example would fail at random on a busy machine.  The lanes try the same
# examples each time, so that a failure is the fault of a change; ``make prove`` looks for new ones.
settings.register_profile("waypost", deadline=None, max_examples=30, derandomize=True)
settings.register_profile("explore", deadline=None, max_examples=300)
settings.load_profile("waypost")

# A shell ignores SIGINT for what it starts in the background; so would every program of the tests.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


# Programs write into pipes as they do for users: buffered.
os.environ.pop("PYTHONUNBUFFERED", None)
# The tests' HTTP clients would send even local requests through the developer's proxy.
for _name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[_name]
# The developer's terminal may still point at a registry, such as the tutorial's.
os.environ.pop("WAYPOST", None)


@pytest.fixture(autouse=True)  # Any test can then parametrize it without requesting it.
def loop_factory(request: pytest.FixtureRequest) -> Callable[[], asyncio.AbstractEventLoop]:
    """Choose the event loop of an async test."""
    if _entry_for(request.path, ON_SERVER_LOOP):
        from waypost._server.runtime.event_loop import new_event_loop

        return new_event_loop
    return asyncio.new_event_loop


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> None:
    """Exclude everything that outlives a test module from garbage collection.

    Every async test ends with a full collection, which would otherwise become slower with each
    import and test report, and take half of the lane's time.
    """
    gc.collect()
    gc.freeze()


def _entry_for(path: Path, entries: Iterable[str]) -> str:
    """Return the first of the folders and files below ``tests/`` that contains a path, or ""."""
    # Path.is_relative_to would take seconds in all.
    name = f"{path.as_posix()}/".removeprefix(f"{_TESTS}/")
    return next((entry for entry in entries if name.startswith(f"{entry}/")), "")


def lane_of(path: Path) -> str:
    """Tell which lane a file is in by where it is; empty for the first, or for single tests'."""
    return LANES.get(_entry_for(path, LANES), "")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import nothing of a lane that is left out: that takes as long as many tests."""
    lane = lane_of(collection_path)
    return True if lane and f"not {lane}" in config.option.markexpr else None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give the tests of whole folders the marker of their lane."""
    names = Counter(item.nodeid for item in items)
    if twice := [name for name, count in names.items() if count > 1]:
        raise pytest.UsageError(f"parallel workers would run only one test of each name: {twice}")
    for item in items:
        if lane := lane_of(item.path):
            item.add_marker(lane)
        if _entry_for(item.path, ["docs"]):
            item.add_marker(pytest.mark.xdist_group("pages"))  # they name the same ports
    items.sort(key=lambda item: not _entry_for(item.path, [LONGEST]))
