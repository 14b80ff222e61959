"""A simulated consumer, by whose reports a deploy judges its new versions."""

from collections import Counter
from collections.abc import Callable

from tests.unit.apps.deploy.fleet import Fleet
from waypost._base.protocol.native.diagnostics import RecentCalls, VersionCalls

REPORT_S = 5


class Caller:
    """Calls the versions that run in turn, and reports every five seconds.

    Attributes:
        fails: Decides from "PROGRAM LABEL" whether a call fails.
        avoids: Decides from it and its failures whether a version gets no calls beside another.
    """

    def __init__(self, fleet: Fleet, *names: str, per_s: float = 10) -> None:
        self._fleet = fleet
        self._names = names
        self._per_s = per_s
        self._due = 0.0
        self._calls = Counter[tuple[str, str]]()
        self._failed = Counter[tuple[str, str]]()
        self._open = list[tuple[str, str, bool]]()
        self._reported = list[tuple[float, str, str, bool]]()
        self._turn = 0
        self.fails: Callable[[str], bool] = lambda _: False
        self.avoids: Callable[[str, int], bool] = lambda _title, _failures: False
        fleet.on_sleep = self._call
        fleet.registry.traffic = self._recent

    def run(self, seconds: float = 16) -> None:
        for _ in range(round(2 * seconds)):
            self._fleet.sleep(0.5)

    def _versions(self, name: str) -> list[str]:
        versions = set[str]()
        for host in self._fleet.hosts.values():
            for unit, state in host.states.items():
                if state == "active" and unit.startswith(f"shop-{name}@"):
                    versions.add(unit.partition("@")[2].rpartition("-")[0])
        return sorted(versions)

    def _call(self) -> None:
        self._due += self._per_s / 2
        while self._due >= 1:
            self._due -= 1
            self._turn += 1
            for name in self._names:
                self._call_once(name)

        if self._fleet.now_s % REPORT_S == 0:
            self._reported += [(self._fleet.now_s, *call) for call in self._open]
            self._open.clear()

    def _call_once(self, name: str) -> None:
        titles = {each: self._fleet.plain(f"{name} {each}") for each in self._versions(name)}
        used = [each for each in titles if not self.avoids(titles[each], self._failed[name, each])]
        if choices := used or list(titles):
            version = choices[self._turn % len(choices)]
            has_failed = self.fails(titles[version])
            self._failed[name, version] += has_failed
            self._open.append((name, version, has_failed))

    def _recent(self, name: str) -> RecentCalls:
        calls = Counter[tuple[str, int]]()
        failed = Counter[tuple[str, int]]()
        running = self._versions(name)
        is_called = False
        for at_s, callee, version, has_failed in self._reported:
            age_s = int(self._fleet.now_s - at_s)
            is_called |= callee == name and age_s <= 9
            if callee == name and version in running and age_s <= 60:
                calls[version, age_s] += 1
                failed[version, age_s] += has_failed
        return RecentCalls(
            is_called, [VersionCalls(*key, calls[key], failed[key]) for key in calls]
        )
