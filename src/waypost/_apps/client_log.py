"""Shows the client library's log on the stderr of a command, such as ``waypost run``."""

import logging
import os
from collections.abc import Callable

from waypost._base.os.stderr_log import OneLine, Unhindered
from waypost._client.settings.variables import ACCESS_LOG_VARIABLE
lazy from waypost._client.calls import access_log


def log_warnings(reworded: Callable[[str], str] = str, *, has_lock: bool = False) -> None:
    """Send the client library's warnings to stderr, each as ``reworded`` returns it.

    With ``has_lock``, a full pipe does not block the client's thread, which renews that lock.
    """

    def reword(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            record.msg = reworded(record.getMessage())
            record.args = None
        return True

    has_access_log = bool(os.environ.get(ACCESS_LOG_VARIABLE))
    if has_access_log:
        access_log.read_variable()  # 'waypost up' imports the module before it forks a replica.

    # The access log can fill a pipe, which must not block the proxy's thread at its next warning.
    handler = Unhindered() if has_access_log or has_lock else logging.StreamHandler()
    handler.setFormatter(OneLine("waypost: %(message)s"))
    handler.addFilter(reword)
    logging.getLogger("waypost").addHandler(handler)


def log_events() -> None:
    """Enable logging of informational events, such as disconnects and reconnects."""
    logging.getLogger("waypost").setLevel(logging.INFO)
