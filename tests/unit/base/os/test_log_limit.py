"""Each key has its own limit on log lines."""

from waypost._base.os.log_limit import KEYS_KEPT, LogLimit


def test_key_has_its_own_lines_and_interval() -> None:
    limit = LogLimit(2, 60)

    assert [limit.admit("a", now_s) for now_s in (10, 11, 12, 69)] == [True, True, False, False]
    assert limit.admit("b", 69)
    assert (limit.omitted("a"), limit.omitted("b"), limit.omitted("c")) == (2, 0, 0)
    assert limit.admit("a", 70)
    assert limit.omitted("a") == 0


def test_repeated_text_uses_no_line() -> None:
    limit = LogLimit(2, 60)

    assert [limit.admit("a", 0, text) for text in "xxyz"] == [True, False, True, False]


def test_many_keys_displace_only_ended_intervals() -> None:
    limit = LogLimit(1, 60)
    for key, now_s in ("ended", 0), ("ended", 0), ("current", 30):
        limit.admit(key, now_s)

    for number in range(KEYS_KEPT):
        limit.admit(number, 60)

    assert limit.omitted("ended") == 0
    assert not limit.admit("current", 60)
