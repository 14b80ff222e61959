"""Decides when each step of a plan begins, and lets independent services proceed together.

A step is a generator that yields whenever it has to wait. The steps take turns in one thread, so
no other step changes a machine or the record between two yields. If one step fails, the others
never continue after their latest yield.
"""

from collections.abc import Callable, Generator, Sequence
from typing import Final, Literal

from waypost._apps.deploy.planning.plan import Plan
from waypost._apps.deploy.planning.step import Step

# A step yields this to continue without a pause, once the other steps have had their turn. The
# steps that gather in the same turn can share a slow request to a machine.
GATHER: Final = "gather"

# A procedure that yields whenever it has to wait, and then returns a result.
type Waiting[T] = Generator[Literal["gather"] | None, None, T]


class Failed(Exception):
    """A new version has failed, and must be withdrawn.

    ``result`` is "rejected" if the registry has rejected the version, and otherwise "failed".
    ``machine`` is the one whose log explains the failure, or "" if there is none.
    With ``is_explained``, ``why`` is the whole cause, and that log would only distract.
    """

    def __init__(
        self, result: str, why: str, version: str, machine: str = "", *, is_explained: bool = False
    ) -> None:
        self.is_explained = is_explained
        self.result = result
        self.why = why
        self.version = version
        self.machine = machine


class Schedule:
    """Performs the steps of a plan. ``pause`` sleeps between two turns.

    Attributes:
        current: The step that has had the latest turn. If ``run`` raises, this step has failed.
    """

    def __init__(self, plan: Plan, pause: Callable[[], None]) -> None:
        self._plan = plan
        self._pause = pause

        self._procedures = dict[str, Waiting[None]]()
        self.current: Step | None = None

    @property
    def ongoing(self) -> list[Step]:
        """The steps that have begun, and have not ended."""
        return [step for step in self._plan.steps if step.name in self._procedures]

    def run(self, perform: Callable[[Step], Waiting[None]]) -> None:
        """Return when all steps have ended, or raise the first exception of a step."""
        unfinished = self._take_turns(self._plan.steps, perform)
        while unfinished:
            self._pause()
            unfinished = self._take_turns(unfinished, perform)

    def wait_for[T](self, procedure: Waiting[T]) -> T:
        """Run a procedure that is not a step, and return its result."""
        while True:
            try:
                next(procedure)
            except StopIteration as end:
                result: T = end.value
                return result
            self._pause()

    def _take_turns(
        self, steps: Sequence[Step], perform: Callable[[Step], Waiting[None]]
    ) -> list[Step]:
        """Run each step that may proceed until it waits, and return the unfinished ones."""
        waiting = set[str]()
        is_gathering = True
        while is_gathering:
            is_gathering = False
            unfinished = list[Step]()
            for step in steps:
                is_blocked = any(self._must_follow(step, earlier) for earlier in unfinished)
                if is_blocked or step.name in waiting:
                    unfinished.append(step)
                    continue

                self.current = step
                if step.name not in self._procedures:
                    self._procedures[step.name] = perform(step)

                try:
                    reason = next(self._procedures[step.name])
                except StopIteration:
                    del self._procedures[step.name]
                    continue

                unfinished.append(step)
                if reason == GATHER:
                    is_gathering = True
                else:
                    waiting.add(step.name)
            steps = unfinished
        return list(steps)

    def _must_follow(self, step: Step, earlier: Step) -> bool:
        """Return True if a step may only begin once an earlier one of the plan has ended."""
        if self._plan.attempt.is_earlier:
            return True
        if _is_plain_removal(step) and _is_plain_removal(earlier):
            return step.name in earlier.old_prerequisites  # A callee outlasts its callers.
        return _runs_alone(step) or _runs_alone(earlier) or earlier.name in step.prerequisites


def _is_plain_removal(step: Step) -> bool:
    """Return True if a step removes a service without data, which can drain beside others."""
    has_data = any(accepted.has_data for accepted in step.old.values())
    return step.is_removed and step.kind == "service" and not has_data


def _runs_alone(step: Step) -> bool:
    """Return True if no other step may be in progress together with this one.

    The failure of one step undoes all steps in progress. Steps therefore overlap only if they
    start a service, and can be undone without harm, or run a job, which no failure interrupts.
    Plain removals, which nothing undoes, overlap only with each other.
    """
    if step.follows:  # It must not wait for the verdicts on other services.
        return step.has_data or bool(step.leaving)
    if step.kind != "service" or step.is_removed:
        return True

    # Undoing a start with data would give new data to old code. Undoing a step that has stopped
    # the old version, or has left a machine, would interrupt the service a second time.
    resumes_stopped_version = bool(step.superseded)
    starts_with_data = step.has_data and (step.starts_replicas or resumes_stopped_version)
    return starts_with_data or step.stops_first or bool(step.leaving or step.pausing)
