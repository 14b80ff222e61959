"""Write timeouts grow while the log waits for slow disks, but not without bound."""

from waypost._server.registry.writes.timeouts import HUNG_NS, SLOWDOWN, SlowLog

TICK_NS = 50_000_000


def test_idle_or_progressing_log_extends_nothing() -> None:
    log = SlowLog(0)

    assert log.tick(TICK_NS, 0, is_committing=False) == 0
    assert log.tick(2 * TICK_NS, 1, is_committing=True) == 0


def test_timeouts_run_slowly_until_the_disk_counts_as_hung() -> None:
    log = SlowLog(0)

    extensions = [log.tick(now, 0, is_committing=True) for now in range(0, 2 * HUNG_NS, TICK_NS)]

    assert extensions[1] == TICK_NS - TICK_NS // SLOWDOWN
    assert extensions[-1] == 0
    assert sum(extensions) < HUNG_NS
    assert "waiting for a disk for 20 s" in log.hung_reason
    log.tick(2 * HUNG_NS, 1, is_committing=True)
    assert not log.hung_reason
