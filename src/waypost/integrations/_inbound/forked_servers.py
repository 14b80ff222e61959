"""Continues the search for a server in a forked child, because threads do not survive a fork.

A daemon or a ``multiprocessing.Process`` may serve an application that its parent has hooked. Most
children are jobs or members of a pool instead, so a child only watches its sockets at first, and
sends no probe. The parent remains responsible for the sockets that it shares, as long as it lives.
"""

import os
from collections.abc import Callable
from contextlib import suppress

from waypost._client.os_threads import start_thread, unpatched
from waypost.integrations._inbound.own_sockets import SocketAddress, own_addresses
from waypost.integrations._inbound.server_registration import LOOK_S, SLOW_LOOK_S
from waypost.integrations._inbound.startup import is_called_by_server, is_called_by_subprocess


def resume_in_children(
    is_searching: Callable[[], bool], resume: Callable[[set[SocketAddress]], object]
) -> None:
    """Call ``resume`` with the inherited sockets in each forked child that may be a server.

    Call this function from the hook. It has no effect while ``is_searching`` returns False.
    """
    # A server loads the application in the process that serves it.
    if is_called_by_server() or not hasattr(os, "register_at_fork"):
        return
    pid = os.getpid()

    def watch(parent: int, inherited: set[SocketAddress]) -> None:
        pause_s = LOOK_S
        while is_searching():
            unpatched("time", "sleep")(pause_s)
            pause_s = min(2 * pause_s, SLOW_LOOK_S)
            addresses = own_addresses()
            inherited &= addresses  # The child may close a socket, and open its own on that port.
            if addresses - inherited or (inherited and os.getppid() != parent):
                if is_searching():
                    resume(inherited)
                return

    def in_child() -> None:
        nonlocal pid
        parent, pid = pid, os.getpid()
        if is_searching() and not is_called_by_subprocess():
            with suppress(OSError):  # The search of the parent reports this error.
                inherited = own_addresses()
                start_thread(lambda: watch(parent, inherited), "waypost fork")

    # The callbacks of after_fork may run before the threading module has reset its state.
    os.register_at_fork(after_in_child=in_child)
