"""Keep the list of unhealthy services current, with a limited amount of work per tick.

A *scan* judges each service that may have changed. Its work is measured in *steps*, where one step
is the time that it takes to examine one instance. Each of the node's periodic ticks has a budget of
steps, and a scan that needs more continues at the next tick.

A judged service then *rests*: the following scans skip it until the cost of the recent scans is
spread over enough ticks. Services that keep changing thus cost little, and do not delay the others.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import scheduler
from waypost.model import ServiceName

_STEPS_PER_TICK: Final = 5_000
"""The budget of one tick, which takes about 10 ms."""
_STEPS_PER_BATCH: Final = 250
"""The steps between two yields to the scheduler, which has a cost of its own."""
_STEPS_PER_SERVICE: Final = 10
"""The fixed cost of judging a service, in addition to one step for each of its instances."""
_SCAN_PAUSE_TICKS: Final = 3
"""The ticks between two scans. Without a pause, busy services would cost 3 % of the CPU time."""
_STEPS_PER_REST_TICK: Final = 500
"""The steps that prolong the rest by one tick, which limits scans to about 1 % of the CPU time."""
_REST_TICKS_MAX: Final = 20
"""The longest rest, which is five seconds. A busy service's problem can be that much later."""


class ServiceScan:
    """Judges services with ``ServiceStates``, and stores the results in ``ServiceProblems``."""

    def __init__(self, node: Node, states: ServiceStates, problems: ServiceProblems) -> None:
        self._node = node
        self._states = states
        self._problems = problems
        self._queued = set(node.catalog.services.by_name)
        """The services that still have to be judged."""
        self._due = set[ServiceName]()
        """The services that are left for the scan in progress."""
        self._resting = set[ServiceName]()
        self._rested_ticks = 0
        self._spent_steps = 0
        """The cost of judging the resting services."""
        self._pause_ticks = 0
        """The ticks until the next scan begins, or 0 during a scan."""
        self._steps = self._scan_forever()
        """The scan in progress. Taking one item from this generator performs one step."""
        node.observers.on_services_changed.append(self._queued.update)

    def queue_uncertain_services(self) -> None:
        """Queue the services that can gain or lose a problem without a change to the catalog."""
        may_gain_problem = self._states.candidates()
        may_lose_problem = self._problems.judgments.keys()
        self._queued.update(may_gain_problem, may_lose_problem)

    def on_tick(self) -> None:
        """Continue the scan in the background."""
        scheduler().run(self._spend_budget())

    def _spend_budget(self) -> Iterator[None]:
        """Perform the steps of one tick in batches, and let other work run before each batch."""
        # Work faster if there is a backlog, so that the queue stays bounded.
        budget = _STEPS_PER_TICK + len(self._due) // 10
        while budget > 0:
            yield
            if not self._pause_ticks:
                self._run_batch()
            if self._pause_ticks:  # The scan has finished, in this tick or in an earlier one.
                self._pause_ticks -= 1
                self._rest()
                return
            budget -= _STEPS_PER_BATCH

    def _rest(self) -> None:
        """Count one tick of rest, and end the rest if it has been long enough."""
        self._rested_ticks += 1
        if self._rested_ticks >= min(self._spent_steps // _STEPS_PER_REST_TICK, _REST_TICKS_MAX):
            self._resting.clear()
            self._rested_ticks = 0
            self._spent_steps = 0

    def _run_batch(self) -> None:
        """Perform one batch of steps, or fewer if the scan finishes first."""
        for _ in islice(self._steps, _STEPS_PER_BATCH):
            if self._pause_ticks:
                break
            self._spent_steps += 1

    def _scan_forever(self) -> Iterator[None]:
        """Judge each queued service once, then begin a pause, and repeat. Yield per step."""
        while True:
            self._due = self._queued - self._resting
            while self._due:
                name = self._due.pop()
                self._queued.remove(name)
                self._resting.add(name)
                try:
                    yield from self._judge(name)
                except Exception as error:  # noqa: BLE001 - it would end this generator for good
                    self._node.problems.crashed("scan of the services", error)

                for _ in range(_STEPS_PER_SERVICE):  # Charge the fixed cost to the budget.
                    yield

            self._pause_ticks = _SCAN_PAUSE_TICKS
            yield

    def _judge(self, name: ServiceName) -> Iterator[None]:
        """Judge one service, and store the result."""
        judgment = yield from self._states.judge(name)
        if judgment.reason:  # Only an unhealthy service has a reason.
            self._problems.judgments[name] = judgment
        else:
            self._problems.judgments.pop(name, None)
