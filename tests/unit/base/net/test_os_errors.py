"""Connection errors have the same description on every system."""

import errno
import socket

import pytest

from waypost._base.net.os_errors import failure_reason


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (OSError(errno.ETIMEDOUT, "Connect call failed ('127.0.0.1', 9)"), "timed out"),
        # The numbers are those of asyncio on Windows and of EAI_NONAME on macOS.
        (ConnectionRefusedError(errno.EINVAL, "The remote computer refused"), "connection refused"),
        (socket.gaierror(8, "nodename nor servname provided, or not known"), "not known"),
    ],
)
def test_reason_describes_the_real_error(error: OSError, reason: str) -> None:
    assert failure_reason(error).endswith(reason)
