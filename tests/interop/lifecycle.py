"""A lifecycle scenario for any client, with five instances named after the event they undergo.

The events happen concurrently to different instances. Some clients poll only every few seconds, so
running the events one by one would be slow.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from tests.interop.over_http import Api
from tests.support.process_cluster import ClusterProcesses

SERVICE = "web"
FATES = ("ill", "drained", "gone", "well", "late")
Observations = dict[str, str]
"""The instances that are registered, and their health."""


def live_through(
    api: Api,
    places: dict[str, dict[str, Any]],
    sees: Callable[[Observations], None],
    kill_the_leader: Callable[[], None],
) -> None:
    """Have them come, get ill, be drained, leave and come back, and lose the leader.

    ``places`` says what each registers with; ``sees`` waits until that is seen.
    """

    def register(*ids: str) -> None:
        for each in ids:
            api.register(SERVICE, each, **places[each])

    all_well = dict.fromkeys(("ill", "drained", "gone", "well"), "passing")
    register(*all_well)
    sees(all_well)

    api.set_health(SERVICE, "ill", "critical")
    api.set_health(SERVICE, "drained", "draining")
    api.deregister(SERVICE, "gone")
    sees({"ill": "critical", "drained": "draining", "well": "passing"})

    api.set_health(SERVICE, "ill", "passing")
    api.set_health(SERVICE, "drained", "passing")
    register("gone")
    sees(all_well)

    kill_the_leader()
    sees(all_well)
    api.deregister(SERVICE, "well")
    register("late")
    sees(dict.fromkeys(("ill", "drained", "gone", "late"), "passing"))


def usable(observed: Observations) -> set[str]:
    """Whom a consumer should call."""
    return {each for each, health in observed.items() if health == "passing"}


def killer(cluster: ClusterProcesses) -> Callable[[], None]:
    """Kills who leads then."""
    return lambda: asyncio.run(cluster.leader()).kill()
