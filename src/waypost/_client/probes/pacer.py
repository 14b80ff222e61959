"""Limit the share of a process that probes take, by making them wait for their turn.

Probes start in rounds, each of which has the same budget. The rounds grow longer while the event
loop uses more than half of a core, or runs late. Missed rounds are not made up.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Hashable
from time import thread_time
from typing import Final

from waypost._base.protocol.health_checks import Check
from waypost._client.probes.probe import endpoint_of

PROBES_PER_S: Final = 2_000  # The most plain probes per second, for a fast and idle machine.

# The cost of a probe that performs a TLS handshake or starts a process, in plain probes.
HIGH_COST: Final = 10

_ROUND_S: Final = 0.01  # The probes of one round delay other work by a few milliseconds.
_ROUND_BUDGET: Final = round(PROBES_PER_S * _ROUND_S)

# The share of a core up to which probes fill the event loop. The rest is for bursts of requests.
_CPU_SHARE: Final = 0.5

# The limit on a round's growth for CPU time. Other work cannot take the last quarter of the rate.
_BUSY_ROUND_S: Final = 4 * _ROUND_S

# The limit on a round's growth for lateness. One long stall says little about the time after it.
_LATE_S_MAX: Final = 0.1

# How long a process counts as behind after a late probe. It bridges the gaps between late probes.
_BEHIND_S: Final = 15.0


class ProbePacer:
    """Decides when probes may start, and knows whether they start on time."""

    def __init__(self) -> None:
        self._budget = 0  # The rest of this round's budget. The next round pays for any excess.
        self._next_round_s = 0.0
        self._began_cpu_s = 0.0  # The thread's CPU time at the start of this round.

        # The waiting probes by group and cost. The first queue has the next turn. The next round
        # is scheduled if and only if there is a queue.
        self._queues = OrderedDict[tuple[Hashable, int], deque[asyncio.Future[None]]]()

        self._behind_until_s = 0.0

    @property
    def is_behind(self) -> bool:
        """Whether a check has recently missed a probe."""
        return asyncio.get_running_loop().time() < self._behind_until_s

    def note_missed(self) -> None:
        """Record that a limit of this process has made a check miss a probe."""
        self._behind_until_s = asyncio.get_running_loop().time() + _BEHIND_S

    def note_start(self, check: Check, due_s: float) -> None:
        """Record that a probe starts, which was due at ``due_s`` on the event loop's clock."""
        waited_s = asyncio.get_running_loop().time() - due_s
        if waited_s > check.interval_ms / 1000:
            self.note_missed()

    async def wait_for_turn(self, check: Check, group: Hashable = None) -> None:
        """Wait until a probe may start. Groups, such as tenants, get equal parts of the budget."""
        loop = asyncio.get_running_loop()
        cost = HIGH_COST if check.kind == "script" or endpoint_of(check).is_tls else 1

        if not self._queues:
            if loop.time() >= self._next_round_s:
                self._begin_round(loop.time(), late_s=0.0)
            if self._budget > 0:
                self._budget -= cost
                return
            loop.call_at(self._next_round_s, self._start_waiting)

        turn = loop.create_future()
        self._queues.setdefault((group, cost), deque()).append(turn)
        await turn

    def _begin_round(self, now_s: float, late_s: float) -> None:
        self._budget = min(self._budget, 0) + _ROUND_BUDGET

        # The CPU time of the probes cannot be told from that of other work, so all of it counts.
        cpu_s = thread_time()
        for_cpu_s = min((cpu_s - self._began_cpu_s) / _CPU_SHARE, _BUSY_ROUND_S)
        self._began_cpu_s = cpu_s

        # A process with a CPU quota, or on a busy machine, runs late before it reaches its share.
        for_lateness_s = _ROUND_S + min(late_s, _LATE_S_MAX)
        self._next_round_s = now_s + max(for_cpu_s, for_lateness_s)

    def _start_waiting(self) -> None:
        """Begin a round, and spend its budget on the probes that are waiting."""
        loop = asyncio.get_running_loop()
        late_s = max(0.0, loop.time() - self._next_round_s)
        self._begin_round(loop.time(), late_s)

        while self._queues and self._budget > 0:
            self._serve_first_queue()

        if self._queues:
            loop.call_at(self._next_round_s, self._start_waiting)

    def _serve_first_queue(self) -> None:
        """Start one costly probe, or as many plain ones as cost the same."""
        key, queue = self._queues.popitem(last=False)
        _, cost = key

        spent = 0
        while queue and spent < HIGH_COST:
            turn = queue.popleft()
            if not turn.cancelled():
                turn.set_result(None)
                spent += cost
        self._budget -= spent

        if queue:
            self._queues[key] = queue
