"""Report the state of a long-running command to systemd."""

import contextlib
import os
import socket


def notify_systemd(state: str) -> None:
    """Send a state change to systemd, if it is listening (see sd_notify(3)).

    A socket name that starts with @ is in the abstract namespace.
    """
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address.removeprefix("@")

    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(state.encode(), socket.MSG_DONTWAIT, address)
