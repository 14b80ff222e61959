"""Finds the address on which the wrapper's program listens, if there is no ``--port``."""

import asyncio
import contextlib
import os
import sys
from ipaddress import ip_address
from time import monotonic
from typing import Final

from waypost._cli.port_holder import listeners_of
from waypost._cli.run.supervisor import parents
from waypost._cli.terminal import warn

_LOOK_S: Final = 0.3
"""The time between two looks, which must agree, because a program opens its ports one by one."""
_SLOW_LOOK_S: Final = 2.0
"""The interval after a warning. A look reads all processes, and the search may never end."""
_WATCH_LOOKS: Final = 30
"""The slow looks for further ports take a minute, in which most programs finish starting."""


async def find_address(warn_after_s: float) -> tuple[str | None, int]:
    """Wait until the program listens on exactly one port. The host is None for all addresses."""
    began_s, warned = monotonic(), ""
    previous: list[int] = []
    while True:
        # A look is slow on a machine with many sockets, and must not delay a hook or a signal.
        listeners, problem = await asyncio.to_thread(_listeners), ""
        ports = sorted({port for _, port in listeners})
        if ports == previous and len(ports) == 1:
            host = min(
                (ip_address(host) for host, _ in listeners),
                key=lambda each: (not each.is_unspecified, each.is_loopback, each.version),
            )
            return None if host.is_unspecified else str(host), ports[0]
        if ports == previous and ports:
            problem = f"it has the ports {', '.join(map(str, ports))}. Choose one with --port."
        elif not ports and monotonic() > began_s + warn_after_s:
            problem = "no TCP port was found. Unless it is still starting, pass --port."
        if problem and problem != warned:
            warn(f"The program is not registered yet, because {problem}")
            warned = problem
        previous = ports
        await asyncio.sleep(_SLOW_LOOK_S if problem else _LOOK_S)


async def open_ports() -> set[int]:
    return {port for _, port in await asyncio.to_thread(_listeners)}


async def warn_of_other_ports(selected: int) -> None:
    """Warn if the program soon has another port, because the first may only serve metrics."""
    for _ in range(_WATCH_LOOKS):
        await asyncio.sleep(_SLOW_LOOK_S)
        if selected in (ports := await open_ports()) and len(ports) > 1:
            others = ", ".join(map(str, sorted(ports - {selected})))
            warn(
                f"The program is registered with port {selected}, but also listens on {others}. "
                "Choose one with --port."
            )
            return


def _listeners() -> set[tuple[str, int]]:
    """Return the TCP addresses on which the descendants of this process listen."""
    if sys.platform != "linux":
        import psutil

        addresses: set[tuple[str, int]] = set()
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                for each in process.net_connections("tcp"):
                    if each.status == psutil.CONN_LISTEN:
                        addresses.add((each.laddr.ip, each.laddr.port))
        return addresses
    parent_of, family = parents(), [os.getpid()]
    for member in family:
        family.extend(pid for pid, parent in parent_of.items() if parent == member)
    return listeners_of(family[1:])
