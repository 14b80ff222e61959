"""Simulates a rollout whose calls come from a few browsers, with the real tally and verdict.

A site has eight pages of 10 to 30 requests: the page, 2 to 6 API calls, and files. The pages differ
in speed, and a quarter of them lack some images. A visitor uses three pages, has a speed of its
own, and loads a page about every 15 s.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from tests.unit.server.features.rollouts.simulation import NEW, OLD, Consumer, Replica, Run, Version
from waypost._base.protocol.reports.attempt_keys import PAGE_PART, bucket_for
from waypost._base.protocol.reports.statuses import REDIRECT
from waypost._base.protocol.reports.tally import PagePart, Tally
from waypost._base.protocol.reports.traffic import REPORT_S, InstanceCounts
from waypost._client.balance.routing import Split, golden_sequence

Fault = Literal["none", "one page fails", "one visitor fails", "api fails"]
"""API calls fail on one or all pages of a visitor in both versions, or on all of the new one's.

They fail with a given status, such as 401 for a visitor who has logged out.
"""
_Kind = Literal["page", "api", "missing image", "file"]
_MEDIANS_S: dict[_Kind, float] = {"page": 0.04, "api": 0.03, "missing image": 0.002, "file": 0.002}


@dataclass
class _Page:
    requests: list[_Kind]
    slowness: float


@dataclass
class _Visitor:
    pages: list[_Page]
    slowness: float
    pause_s: float
    failing_pages: Sequence[_Page] = ()


class Browsing(Run):
    """Two replicas of each version, which report their requests too, behind one proxy."""

    def __init__(
        self, visitors: int, fault: Fault, status: str, seed: int, *, redirects: bool
    ) -> None:
        version = Version(replicas=2)
        super().__init__(version, version, [Consumer("gateway", 0, source="proxy")], seed=seed)
        self._fault = fault
        self._status = status
        self._redirects = redirects
        """Whether each page load begins with a redirect, such as one to a login form."""
        self._points = golden_sequence(self.rng.random)
        self._proxy = Tally()
        self._hooks = {replica: Tally() for replica in self.replicas}

        pages = [self._new_page() for _ in range(8)]
        self._visitors = [self._new_visitor(pages) for _ in range(visitors)]
        unlucky = self._visitors[0]
        if fault == "one page fails":
            unlucky.failing_pages = unlucky.pages[:1]
        elif fault == "one visitor fails":
            unlucky.failing_pages = unlucky.pages

    def _new_page(self) -> _Page:
        rng = self.rng
        requests: list[_Kind] = ["page"]
        requests += ["api"] * rng.randint(2, 6)
        if rng.random() < 0.25:
            requests += ["missing image"] * rng.randint(1, 4)
        requests += ["file"] * (rng.randint(10, 30) - len(requests))
        return _Page(requests, rng.lognormvariate(0, 0.8))

    def _new_visitor(self, pages: list[_Page]) -> _Visitor:
        rng = self.rng
        pause_s = 15 * rng.lognormvariate(0, 0.4)
        return _Visitor(rng.sample(pages, 3), rng.lognormvariate(0, 0.7), pause_s)

    def _call(self) -> None:
        for visitor in self._visitors:
            if self.rng.random() < 1 / visitor.pause_s:
                self._load_page(visitor)

    def _load_page(self, visitor: _Visitor) -> None:
        shares = {version: self.shares.get(version, 0) / 100 for version in (OLD, NEW)}
        version = Split(shares, self._points).next_version()
        replicas = self.of(version)
        page = self.rng.choice(visitor.pages)
        load_id = self.rng.randbytes(8)
        api_fails = page in visitor.failing_pages or (self._fault == "api fails" and version == NEW)
        statuses = {"api": self._status if api_fails else "", "missing image": "404"}
        if self._redirects:
            statuses["page"] = REDIRECT

        for kind in page.requests:
            replica = self.rng.choice(replicas)
            median_s = _MEDIANS_S[kind] * replica.speed * page.slowness * visitor.slowness
            latency_ns = int(1e9 * median_s * math.exp(self.rng.gauss(0, 0.5)))
            part = None if kind == "page" else PagePart(load_id, kind == "missing image")
            self._count(replica, statuses.get(kind, ""), latency_ns, part)

    def _count(self, replica: Replica, status: str, latency_ns: int, part: PagePart | None) -> None:
        row = "orders", replica.id, replica.version
        prefix = "" if part is None else PAGE_PART
        for tally in self._proxy, self._hooks[replica]:
            tally.count((*row, prefix + status, bucket_for(status, latency_ns)))
        if part is not None:
            self._proxy.judge_page(row, part, status)

    def _rows(self, _consumer: Consumer, _pending: object) -> Iterator[InstanceCounts]:
        for report in self._proxy.take_reports("proxy", "", 1):
            yield from report.services["orders"]

    def _report(self) -> None:
        super()._report()
        for replica, tally in self._hooks.items():
            if self.second % REPORT_S == replica.phase:
                for report in tally.take_reports("provider", "", 1):
                    self.progress.add("orders", report.services["orders"], "provider")
