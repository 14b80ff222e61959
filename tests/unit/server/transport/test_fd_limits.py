"""Tests for raising the open-file limit, and for rejecting clients near the limit."""

import logging
import resource
from collections.abc import Iterator

import pytest

from waypost._server.transport.fd_limits import UNLIMITED, Files, raise_files_max


@pytest.fixture
def low_limit() -> Iterator[int]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_registry_may_open_as_many_files_as_the_system_lets_it_ask_for(low_limit: int) -> None:
    raise_files_max()

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert hard == low_limit
    assert soft == Files().max == (UNLIMITED if hard < 0 else min(hard, UNLIMITED))


def test_a_client_is_refused_before_the_last_file_is_gone_and_the_log_says_so_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    files = Files()
    assert files.admit("native")

    files.max = 8  # this process has that many open

    with caplog.at_level(logging.WARNING, "waypost"):
        assert [files.admit(protocol) for protocol in ("native", "dns", "native")] == [False] * 3
    assert files.refused == {"native": 2, "http": 0, "dns": 1}
    assert "ulimit -n" in caplog.text
    assert len(caplog.records) == 1
