"""Blocking queries, which delay a response until the requested data changes.

Each query reads a ``Topic`` (see ``topics``). A client that sends the index of its last response is
blocked until the topic changes after that index. If the wait times out, it gets the unchanged data.
The index is a registry revision, and these invariants hold:

- A response's index is never higher than the revision of the data in that response.
- Every later change to the topic has a higher index.
- Therefore a client never misses a change and never sees its index decrease, even if it sends its
  next query to another node.

If the client's index is ahead of this node, the query waits for the node to catch up. If that takes
longer than the client's wait time or the quorum timeout, the query fails, so that the client tries
another node. If a quorum confirms that no such revision exists, the index predates a restore or a
loss of data. The query then returns the lower, current index after ``AHEAD_S``, which makes the
client start over.

An empty result carries the current revision as its index. That is at least the revision of any
deletion, so no tombstones are needed.

Grants decide what a response shows, so a change of the client's grants counts as a change of the
topic (see ``WithGrants``).

A service with instances at other sites is an exception, because no single revision orders its
changes. ``spill_over`` builds a time-based index for it instead, from a time and a checksum. Such
indexes are at least ``TIMED``, and smaller ones are revisions. A query never waits for the node to
reach such an index.

Waking a query only queues it, and it checks its topic in a later time slice (see ``scheduler``).

Source: Consul's documentation of blocking queries, and ``agent/blockingquery``.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from waypost._base.os.rng import random
from waypost._server.api.http_server.request import ClientGone, Request
from waypost._server.registry.auth.principals import current_account
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.scheduler import Wakeup, scheduler
from waypost._server.tenants import SharedLimit
from waypost.model import Revision

# The lowest time-based index. Smaller indexes are catalog revisions. The value is well below 2**53,
# so that JavaScript clients can represent time-based indexes exactly.
TIMED: Final = 1 << 50

# The maximum wait for a query whose index is higher than any revision in the cluster. Clients send
# such indexes after the cluster is restored from a backup. A short wait gives the client a valid
# index quickly. Without any wait, a client that keeps sending its old index would poll in a tight
# loop.
AHEAD_S: Final = 2.0

# The divisor for the random jitter that is added to each wait. As in Consul, a wait is extended by
# up to 1/16 so that clients don't all time out together.
JITTER: Final = 16

# The maximum number of queries per node that may block for their full wait time. To limit memory
# use, additional queries block for at most `CROWDED_WAIT_S`. So do the queries of a tenant that has
# used up its share of this limit.
WAITING_MAX: Final = 20_000

# The maximum wait once `WAITING_MAX` queries are already blocked. The additional clients
# effectively fall back to polling once per second.
CROWDED_WAIT_S: Final = 1.0

Wake = Callable[[], None]  # A callback that makes one waiting query check its topic again.


class Topic(Protocol):
    """The data that a blocking query reads and waits on."""

    def index(self) -> Revision:
        """Return the index of the current data, which is at most the registry's revision."""
        ...

    def has_changed(self, since: Revision) -> bool:
        """Return True if the data may have changed after ``since``, a past or current revision."""
        ...

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` on every future change. Return a function that cancels the watch."""
        ...


class Constant:
    __slots__ = ()

    def index(self) -> Revision:
        return 1

    def has_changed(self, since: Revision) -> bool:  # noqa: ARG002
        return False

    def watch(self, wake: Wake) -> Callable[[], None]:  # noqa: ARG002
        return lambda: None


CONSTANT: Final = Constant()


class WithGrants(msgspec.Struct, frozen=True):
    """A topic that also changes at the revision of the client's grants."""

    data: Topic
    grants_revision: Revision

    def index(self) -> Revision:
        return max(self.data.index(), self.grants_revision)

    def has_changed(self, since: Revision) -> bool:
        return self.grants_revision > since or self.data.has_changed(since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        # The server restarts a waiting query when its client's grants change.
        return self.data.watch(wake)


class Waits:
    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._wakes: dict[Wake, None] = {}
        self._shares = SharedLimit(WAITING_MAX)
        self.is_closing = False

    def __len__(self) -> int:
        return len(self._wakes)

    def close(self) -> None:
        """Wake all waiting queries, and stop new queries from blocking."""
        self.is_closing = True
        for wake in list(self._wakes):
            wake()

    async def hold(self, topic: Topic, since: Revision, wait_s: float, request: Request) -> int:
        """Wait until the topic changes or ``wait_s`` elapses, and return the response's index.

        The caller must read the data afterwards, so that the data is at least as recent as the
        index.

        Raises:
            ClientGone: The client disconnected while waiting.
            TooStale: This node may be behind the index that the client has already seen.
        """
        if _is_timed(topic, since):
            is_valid_index = True
        else:
            # If the client's revision is ahead of this node, this waits for the node to catch up.
            # It returns False only if the cluster has no such revision, as after a restore.
            is_valid_index = await self._reads.has_reached(since, wait_s)
        if not is_valid_index:
            wait_s = min(wait_s, AHEAD_S)

        # The server repeats a request when the client's permissions change. The request may have
        # waited before that, and a second wait could exceed the client's timeout.
        is_blocking = since > 0 and not request.is_repeated
        if is_blocking and not self._is_over(topic, since):
            await self._wait(topic, since, wait_s, request)

        index = max(topic.index(), 1)  # Clients do not accept the index 0.
        if is_valid_index:
            return max(index, since)
        return index  # This is the only case in which a client sees its index decrease.

    def _is_over(self, topic: Topic, since: Revision) -> bool:
        """Return True if a query should stop waiting, for a change or because the server stops."""
        has_reached = self._reads.revision >= since or _is_timed(topic, since)
        return self.is_closing or (has_reached and topic.has_changed(since))

    async def _wait(self, topic: Topic, since: Revision, wait_s: float, request: Request) -> None:
        """Decide how long a query may block, and count it toward its account's share meanwhile."""
        account = current_account()
        is_allowed_full_wait = self._has_room_for(account)
        if is_allowed_full_wait:
            wait_s += random() * wait_s / JITTER
        else:
            wait_s = min(wait_s, CROWDED_WAIT_S)

        is_counted = is_allowed_full_wait and bool(account)
        if is_counted:
            self._shares.add(account)
        try:
            await self._block(topic, since, wait_s, request)
        finally:
            if is_counted:
                self._shares.add(account, -1)

    def _has_room_for(self, account: str) -> bool:
        """Return True unless this node or the account's tenant has too many waiting queries."""
        if len(self._wakes) >= WAITING_MAX:
            return False
        return not account or bool(self._shares.room(account))

    async def _block(self, topic: Topic, since: Revision, wait_s: float, request: Request) -> None:
        """Block until the topic changes, the time is up, the client leaves or the server stops."""
        alarm = _Alarm()
        wake = alarm.wake

        # There is no await between checking the topic and watching it, so no change can be missed.
        unwatch = topic.watch(wake)
        self._wakes[wake] = None
        gone = request.disconnected()
        gone.add_done_callback(wake)
        timer = asyncio.get_running_loop().call_later(wait_s, alarm.time_up)

        try:
            while True:
                await alarm.wakeup
                if gone.done():
                    raise ClientGone
                if alarm.is_time_up or self._is_over(topic, since):
                    return
                alarm.reset()
        finally:
            unwatch()
            timer.cancel()
            gone.remove_done_callback(wake)
            gone.cancel()
            self._wakes.pop(wake, None)


class _Alarm:
    """Wakes one waiting query any number of times, although a ``Wakeup`` works only once."""

    __slots__ = ("is_time_up", "wakeup")

    def __init__(self) -> None:
        self.is_time_up = False
        self.wakeup = Wakeup(scheduler())

    def reset(self) -> None:
        self.wakeup = Wakeup(scheduler())

    def wake(self, _future: object = None) -> None:
        self.wakeup.wake()

    def time_up(self) -> None:
        self.is_time_up = True
        self.wakeup.wake()


def _is_timed(topic: Topic, since: Revision) -> bool:
    return since >= TIMED and topic.index() >= TIMED


def remaining(wait_s: float) -> Callable[[], float]:
    """Start a countdown and return a function that reports the remaining seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_s
    return lambda: deadline - loop.time()
