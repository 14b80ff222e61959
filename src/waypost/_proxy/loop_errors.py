"""Logs the errors of a proxy's event loop."""

import asyncio
import errno
from time import monotonic
from typing import Any, Final

from waypost._os.log_limit import LogLimit
from waypost._os.safe_logging import SafeLogger

log = SafeLogger("waypost.client")

LOG_EVERY_S: Final = 10.0
"""The minimum time between warnings of one type, so that failing calls cannot flood the log."""
_NO_FILES: Final = (
    "The proxy cannot accept connections, because it has too many open files. Raise its limit with "
    "'ulimit -n'."
)


class LoopErrors:
    """An event loop's exception handler that limits the errors about too many open files.

    When a process runs out of file descriptors, asyncio reports thousands of errors per second.
    """

    def __init__(self) -> None:
        self._log_limit = LogLimit(1, LOG_EVERY_S)

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error_number = getattr(context.get("exception"), "errno", None)
        if error_number not in (errno.EMFILE, errno.ENFILE):
            loop.default_exception_handler(context)
        elif self._log_limit.admit("files", monotonic()):
            log.warning(_NO_FILES)
