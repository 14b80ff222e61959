"""Tests for raising the open-file limit, and for rejecting clients near the limit."""

import logging
import resource
from collections.abc import Iterator

import pytest

from waypost._base.os.open_files import UNLIMITED, raise_files_max
from waypost._server.transport.fd_limits import Files


@pytest.fixture
def low_limit() -> Iterator[int]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_soft_limit_is_raised_to_the_hard_limit(low_limit: int) -> None:
    raise_files_max()

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert hard == low_limit
    assert soft == Files().max == (UNLIMITED if hard < 0 else min(hard, UNLIMITED))


def test_clients_near_the_limit_are_rejected_with_one_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    files = Files()
    assert files.admit("native")

    files.max = 8  # This process has more open files.

    with caplog.at_level(logging.WARNING, "waypost"):
        assert [files.admit(protocol) for protocol in ("native", "dns", "native")] == [False] * 3
    assert files.refused == {"native": 2, "http": 0, "dns": 1}
    assert "ulimit -n" in caplog.text
    assert len(caplog.records) == 1
