"""Tests for the duration syntax of Waypost's own options and parameters."""

import re

import pytest

from waypost._base.protocol.durations import (
    DURATION_CHARS_MAX,
    DURATION_PATTERN,
    parse_duration,
    parse_go_duration,
)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("2", 2), ("1.5", 1.5), ("500ms", 0.5), ("1m30s", 90), ("1.5d", 129_600)],
)
def test_duration_is_parsed_as_seconds(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds
    assert re.search(DURATION_PATTERN, text)


@pytest.mark.parametrize("text", ["", "s", ".", "-1s", "+1s", "1e3", "1 s", "1m30", "1w", "nan"])
def test_malformed_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration(text)
    assert not re.search(DURATION_PATTERN, text)


def test_huge_duration_fits_in_64_bits_of_milliseconds() -> None:
    assert parse_duration("9" * 200 + "d") * 1000 < 2**63


@pytest.mark.parametrize(("text", "reason"), [("1d", "invalid duration"), ("2", "missing unit")])
def test_go_grammar_has_no_days_and_no_plain_numbers(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_go_duration(text)


def test_plain_number_may_use_the_whole_length_limit() -> None:
    assert parse_duration("2".zfill(DURATION_CHARS_MAX)) == 2
    with pytest.raises(ValueError, match="not a duration"):
        parse_duration("2".zfill(DURATION_CHARS_MAX + 1))
