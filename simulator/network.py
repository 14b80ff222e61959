"""A simulated network that drops, duplicates, delays and reorders messages.

A message arrives once, twice or never, and each copy has its own delay. Cuts and clogs are
reference counted, so overlapping faults can be undone independently.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Protocol

from simulator.plan import MS, Setting
from waypost._consensus.core.contract import Ns

CALM_DELAY: Ns = 20 * MS
"""Maximum random delay after the faults stop. It is far below the election timeout."""
Link = tuple[int, int]
"""A one-way link from one machine to another, by their numbers."""


class Deliver(Protocol):
    """Called with the arrival time of a message."""

    def __call__(self, at: Ns, source: int, target: int, parcel: object) -> None:
        """Deliver ``parcel`` to machine ``target`` at time ``at``."""
        ...


class Network:
    """The links between all machines and clients.

    A clogged link buffers its messages, and releases them in send order when the clog ends.
    """

    def __init__(self, setting: Setting, rng: Random, deliver: Deliver) -> None:
        self.sent = self.lost = self.cut = self.repeated = 0
        self._loss = setting.loss_ppm / 1e6
        self._repeat = setting.repeat_ppm / 1e6
        self._tail_share = setting.tail_ppm / 1e6
        self._tail = setting.tail
        self._delay_min = setting.delay_min
        self._delay_span = setting.delay_max - setting.delay_min
        self._in_order = setting.in_order
        self._random = rng.random
        self._deliver = deliver
        self._cuts: dict[Link, int] = {}
        self._clogs: dict[Link, int] = {}
        self._clogged: dict[Link, list[object]] = {}
        self._slow: dict[Link, Ns] = {}
        self._last: dict[Link, Ns] = {}

    def send(self, now: Ns, source: int, target: int, parcel: object) -> None:
        """Send a message, which may be lost, delayed or duplicated."""
        link = (source, target)
        self.sent += 1
        if self._cuts and self._cuts.get(link):
            self.cut += 1
            return
        random = self._random
        if self._loss and random() < self._loss:
            self.lost += 1
            return
        if self._clogs and self._clogs.get(link):
            self._clogged.setdefault(link, []).append(parcel)
            return
        self._deliver(self._arrival(now, link), source, target, parcel)
        if self._repeat and random() < self._repeat:
            self.repeated += 1
            self._deliver(self._arrival(now, link), source, target, parcel)

    def _arrival(self, now: Ns, link: Link) -> Ns:
        random = self._random
        at = now + self._delay_min + int(random() * self._delay_span)
        if self._tail_share and random() < self._tail_share:
            at += int(random() * self._tail)
        if self._slow:
            at += self._slow.get(link, 0)
        if self._in_order:
            at = max(at, self._last.get(link, 0) + 1)
            self._last[link] = at
        return at

    def is_cut(self, source: int, target: int) -> bool:
        """Return True if the link drops all messages."""
        return self._cuts.get((source, target), 0) > 0

    def cut_links(self, links: Iterable[Link]) -> Callable[[Ns], None]:
        """Cut links and return a function that restores them."""
        cut = tuple(links)
        for link in cut:
            self._cuts[link] = self._cuts.get(link, 0) + 1

        def join(_: Ns) -> None:
            for link in cut:
                self._cuts[link] -= 1
                assert self._cuts[link] >= 0, (
                    f"Link {link} was restored more often than it was cut."
                )

        return join

    def clog(self, link: Link) -> Callable[[Ns], None]:
        """Hold back a link's messages and return a function that releases them."""
        self._clogs[link] = self._clogs.get(link, 0) + 1

        def release(now: Ns) -> None:
            self._clogs[link] -= 1
            if self._clogs[link] == 0:
                for parcel in self._clogged.pop(link, []):
                    self._deliver(self._arrival(now, link), *link, parcel)

        return release

    def slow_down(self, link: Link, by: Ns) -> Callable[[Ns], None]:
        """Add latency to a link and return a function that removes it."""
        self._slow[link] = self._slow.get(link, 0) + by

        def restore_latency(_: Ns) -> None:
            self._slow[link] -= by

        return restore_latency

    def calm(self) -> None:
        """Stop random losses, duplicates and long delays."""
        self._loss = self._repeat = self._tail_share = 0.0
        self._delay_span = min(self._delay_span, CALM_DELAY)
