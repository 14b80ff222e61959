"""Tests for the part of a failed program's output that is shown."""

import pytest

from waypost._apps.file.excerpts import excerpt_of

RUBY = [
    "/srv/app/config/boot.rb:4:in `fetch': Missing secret_key_base for production",
    *(f"    from /usr/lib/ruby/railties/engine.rb:{line}:in `load'" for line in range(90)),
]
RAKE = [
    "ActiveRecord::NoDatabase: We could not find your database",
    *(f"/usr/lib/ruby/activerecord/pool.rb:{line}:in 'Pool#connect'" for line in range(90)),
]
JAVA = [
    "Caused by: java.net.ConnectException: Connection refused",
    *(f"\tat org.example.Pool.open(Pool.java:{line})" for line in range(90)),
    "\t... 41 more",
]
PYTHON = [
    "Traceback (most recent call last):",
    *['  File "/srv/app/main.py", line 3, in load', "    load()"] * 45,
    "KeyError: 'DATABASE_URL'",
]
BUFFERED = [f"Loaded the module number {number}" for number in range(200)]


@pytest.mark.parametrize("after", [[], BUFFERED], ids=["last", "before buffered output"])
@pytest.mark.parametrize(
    ("lines", "error"),
    [(RUBY, 0), (RAKE, 0), (JAVA, 0), (PYTHON, -1)],
    ids=["Ruby", "Rake", "Java", "Python"],
)
def test_error_is_shown(lines: list[str], error: int, after: list[str]) -> None:
    excerpt = excerpt_of([*BUFFERED, *lines, *after])

    assert lines[error] in excerpt
    assert len(excerpt) <= 35


def test_long_trace_keeps_both_ends() -> None:
    assert excerpt_of(RUBY) == [*RUBY[:4], "[lines omitted: 84]", *RUBY[-3:]]


@pytest.mark.parametrize("lines", [[], BUFFERED[:25], RUBY[:8]])
def test_short_output_is_complete(lines: list[str]) -> None:
    assert excerpt_of(lines) == lines


def test_only_the_latest_errors_are_shown() -> None:
    errors = [f"ERROR number {number}" for number in range(50)]

    assert excerpt_of([*errors, *BUFFERED]) == [
        *errors[-5:],
        "[lines omitted: 175]",
        *BUFFERED[-25:],
    ]


def test_reason_for_a_missing_registration_is_shown() -> None:
    reason = "web is not registered yet, because nothing accepts connections at localhost:20000."

    assert reason in excerpt_of([reason, *BUFFERED])
