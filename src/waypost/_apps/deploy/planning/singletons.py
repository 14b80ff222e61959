"""The parts of a plan that only singletons need. This module performs no I/O.

The lock keeps two versions of a singleton apart, whatever happens to a deploy. If only one of the
versions takes the lock, the order of the deploy must do that.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.step import Step
from waypost.errors import Invalid

_VOTERS_MIN: Final = 3  # The smallest cluster that keeps its quorum without one of its nodes.


def with_batches(step: Step) -> Step:
    """Let a worker that is or was a singleton start on all its machines together.

    If the old version takes no lock, the new one first runs on only one of its machines. After a
    failure or an interruption, systemd there stops one version before it starts the other.
    """
    step = step._replace(stops_first=step.starts_replicas and bool(machines_to_stop(step)))
    without_lock = [
        machine
        for machine, accepted in step.old.items()
        if machine in step.changing and accepted.replicas and not accepted.is_singleton
    ]
    first = without_lock[:1] if step.is_singleton else []
    others = [machine for machine in step.changing if machine not in first]
    return step._replace(batches=[batch for batch in (first, others) if batch])


def machines_to_stop(step: Step) -> list[str]:
    """Return the machines whose replica could keep a worker's new version from being active.

    That includes an unchanged replica whose version differs from the new ones, by its variables.
    """
    new_versions = {step.versions[machine] for machine in step.changing}
    staying = [
        machine
        for machine in step.unchanged
        if not new_versions or step.versions[machine] in new_versions
    ]
    return [name for name, old in step.old.items() if old.replicas and name not in staying]


def check_time_zones(steps: Iterable[Step], fleet: Fleet) -> None:
    """Raise ``Invalid`` if a singleton's schedule would mean other times on each machine."""
    for step in steps:
        zones = {name: fleet.surveys[name].local[step.name].time_zone for name in step.versions}
        if len(set(zones.values())) > 1:
            listing = ", ".join(f"{name}: {zone or 'its own'}" for name, zone in zones.items())
            raise Invalid(
                f"The machines of {step.name} are in different time zones ({listing}), so each "
                'would run it at its own time. Name a zone in its schedule, as in "03:00 UTC".'
            )


def quorum_warnings(steps: Iterable[Step], fleet: Fleet) -> Iterator[str]:
    """Yield one warning if singletons on several machines would not survive the loss of a node."""
    spread = [
        step.name
        for step in steps
        if step.is_singleton and len(step.versions) - len(step.paused) > 1
    ]
    if spread and fleet.lead_survey.nodes < _VOTERS_MIN:
        yield (
            f"If one node fails, no machine runs {', '.join(spread)}, because a singleton stops "
            f"without a quorum. Add nodes until the registry has {_VOTERS_MIN} that vote."
        )
