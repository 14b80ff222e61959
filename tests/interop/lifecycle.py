"""A lifecycle scenario for any client, with five instances named after the event they undergo.

The events happen concurrently to different instances. Some clients poll only every few seconds, so
running the events one by one would be slow.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from tests.interop.rest_client import Api
from tests.support.process_cluster import ClusterProcesses

SERVICE = "web"
INSTANCE_IDS = ("ill", "drained", "gone", "well", "late")
Observations = dict[str, str]
"""The instances that are registered, and their health."""


def run_lifecycle(
    api: Api,
    fields: dict[str, dict[str, Any]],
    expect: Callable[[Observations], None],
    kill_the_leader: Callable[[], None],
) -> None:
    """Register, fail, drain, deregister and restore instances, then kill the leader.

    ``fields`` has the registration of each instance. ``expect`` waits until the client under test
    has observed the given instances.
    """

    def register(*ids: str) -> None:
        for each in ids:
            api.register(SERVICE, each, **fields[each])

    all_passing = dict.fromkeys(("ill", "drained", "gone", "well"), "passing")
    register(*all_passing)
    expect(all_passing)

    api.set_health(SERVICE, "ill", "critical")
    api.set_health(SERVICE, "drained", "draining")
    api.deregister(SERVICE, "gone")
    expect({"ill": "critical", "drained": "draining", "well": "passing"})

    api.set_health(SERVICE, "ill", "passing")
    api.set_health(SERVICE, "drained", "passing")
    register("gone")
    expect(all_passing)

    kill_the_leader()
    expect(all_passing)
    api.deregister(SERVICE, "well")
    register("late")
    expect(dict.fromkeys(("ill", "drained", "gone", "late"), "passing"))


def usable(observed: Observations) -> set[str]:
    """Return the instances that a consumer should call."""
    return {each for each, health in observed.items() if health == "passing"}


def killer(cluster: ClusterProcesses) -> Callable[[], None]:
    """Return a function that kills the current leader."""
    return lambda: asyncio.run(cluster.leader()).kill()
