"""Shows the log of the client library in commands that keep running."""

import logging

from waypost._cli.serve.log import OneLine


def log_warnings() -> None:
    """Send the client library's warnings to stderr."""
    handler = logging.StreamHandler()
    handler.setFormatter(OneLine("waypost: %(message)s"))
    logging.getLogger("waypost").addHandler(handler)


def log_events() -> None:
    """Enable logging of informational events, such as disconnects and reconnects."""
    logging.getLogger("waypost").setLevel(logging.INFO)
