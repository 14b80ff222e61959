"""A boot with a wrong clock expires tokens only until the clock is corrected."""

import pytest

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.commands import (
    AddCredential,
    Command,
    EndLogin,
    ExpireCredentials,
    LogBatch,
    LogIn,
    PutIdentity,
    PutTrustRule,
)
from waypost._server.catalog.access.token_expiry import EXPIRED_MAX
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.registry.writes.cluster_time import ClusterClock

HOUR = 3_600_000
DAY = 24 * HOUR
YEAR = 365 * DAY


class Machine:
    """A single node whose wall clock is ``error_ms`` ahead of the real time."""

    def __init__(self) -> None:
        self.catalog, self.real_ms = Catalog(), 50 * YEAR
        self.boot()
        self.write(PutIdentity("ci", Grants(), b"ci", 10 * DAY))

    def boot(self, error_ms: int = 0, down_ms: int = 0) -> None:
        self.catalog = load(dump(self.catalog))
        self.real_ms += down_ms
        self.error_ms = error_ms
        self.clock = ClusterClock(lambda: self.real_ms + self.error_ms)
        self.run(0)

    def write(self, *commands: Command) -> None:
        stamp_ms = self.clock.stamp(self.catalog, self.real_ms * 1_000_000)
        batch = LogBatch(stamp_ms, [list(commands)], wall_ms=self.real_ms + self.error_ms)
        apply_entry(self.catalog, self.catalog.revision + 1, batch)

    def run(self, hours: int) -> None:
        """Write only the entries that an idle leader writes."""
        for hour in range(hours + 1):
            self.real_ms += HOUR if hour else 0
            table, now_ns = self.catalog.identities, self.real_ms * 1_000_000
            is_due = 0 < table.next_end_ms <= self.clock.stamp(self.catalog, now_ns)
            if is_due or self.clock.mark_time_entry_if_due(self.catalog, now_ns):
                self.write(ExpireCredentials())

    def log_in(self, *tokens: bytes) -> None:
        self.write(PutTrustRule(TrustRule("prod", "https://issuer.invalid", "a", (), Grants())))
        rule, until_ms = self.catalog.identities.rules["prod"], self.catalog.now_ms + DAY
        self.write(*(LogIn("job@prod", "", rule, Grants(), each, until_ms, "") for each in tokens))

    def hours_left(self) -> dict[bytes, int]:
        return {
            token.sha256: (token.until_ms - self.catalog.now_ms) // HOUR
            for identity in self.catalog.identities.by_name.values()
            for token in identity.credentials
            if token.until_ms
        }


@pytest.mark.parametrize("error_ms", [2 * DAY, 20 * YEAR])
@pytest.mark.parametrize("restarts", [False, True])
def test_correction_restores_the_original_deadline(error_ms: int, restarts: bool) -> None:
    machine = Machine()
    machine.boot(error_ms, down_ms=5 * HOUR)
    machine.run(2)
    machine.boot(error_ms, down_ms=3 * HOUR)
    assert machine.hours_left().get(b"ci", 0) < 230

    machine.error_ms = 0
    machine.boot() if restarts else machine.run(0)

    assert machine.hours_left() == {b"ci": 230}
    machine.boot(down_ms=10 * HOUR)
    assert machine.hours_left() == {b"ci": 220}
    machine.run(220)
    assert machine.hours_left() == {}


def test_correction_restores_all_tokens_of_a_workload_except_logouts() -> None:
    machine, tokens = Machine(), [b"%d" % number for number in range(3 * EXPIRED_MAX)]
    machine.log_in(b"ended", *tokens)
    machine.write(EndLogin("job@prod", b"ended"))
    machine.boot(YEAR)
    machine.log_in(b"new")
    machine.run(3)

    machine.boot()

    assert machine.hours_left() == dict.fromkeys([b"new", *tokens], 21) | {b"ci": 237}


@pytest.mark.parametrize("is_under_wrong_clock", [False, True])
@pytest.mark.parametrize(("overlap_ms", "left"), [(0, {}), (HOUR, {}), (5 * HOUR, {b"ci": 3})])
def test_correction_keeps_the_overlap_of_a_rotation(
    is_under_wrong_clock: bool, overlap_ms: int, left: dict[bytes, int]
) -> None:
    machine = Machine()
    machine.boot(YEAR * is_under_wrong_clock)
    machine.write(AddCredential("ci", b"new", overlap_ms))
    machine.boot(YEAR)
    machine.run(2)

    machine.boot()

    assert machine.hours_left() == left | {b"new": 238}


def test_setting_the_clock_back_returns_no_running_time() -> None:
    machine = Machine()
    machine.boot(down_ms=2 * HOUR)
    machine.run(60)

    machine.boot(-50 * HOUR)

    assert machine.hours_left() == {b"ci": 180}


@pytest.mark.parametrize(("hours", "left"), [(71, {b"ci": 169}), (73, {})])
@pytest.mark.parametrize("is_down_again", [False, True])
def test_real_downtime_can_be_undone_only_for_three_days(
    hours: int, left: dict[bytes, int], is_down_again: bool
) -> None:
    machine = Machine()
    machine.boot(down_ms=30 * DAY)
    machine.run(hours)
    machine.boot(down_ms=2 * HOUR * is_down_again)

    machine.boot(-33 * DAY)

    assert machine.hours_left() == left


def test_clock_in_the_distant_past_revives_no_token() -> None:
    machine = Machine()
    machine.boot(down_ms=11 * DAY)

    machine.boot(-YEAR)

    assert machine.hours_left() == {}
