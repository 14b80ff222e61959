"""Describe a failed connection in the same words on every system and event loop."""

import os
import socket
import sys

from waypost._base.user_files import UnusableFile


def failure_reason(error: OSError) -> str:
    """Return the reason for a socket error in lowercase, without the address that asyncio adds."""
    number = error.errno or 0
    if isinstance(error, UnusableFile):
        return str(error.strerror)
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    # The errors of the resolver have their own numbers, which are positive on macOS. On Windows,
    # os.strerror knows none of the socket errors.
    if number <= 0 or isinstance(error, socket.gaierror) or sys.platform == "win32":
        return (error.strerror or str(error)).lower()
    return os.strerror(number).lower()
