"""Keeps Linux from giving the ports of the node and the programs to outgoing connections.

That happens where ``ip_local_port_range`` is widened. The machine has one list of reserved ports,
which does not say who has added a port. Waypost therefore only adds, and a port that it no longer
uses leaves the list at the next boot. Where the list is read-only, as in a container, nothing
happens.
"""

import os
import socket
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from waypost._apps.deploy import systemd_host as host

_KEY: Final = "proc/sys/net/ipv4/ip_local_reserved_ports"  # It also applies to IPv6.
_FOLDER: Final = "etc/waypost-ports"
_UNIT: Final = "waypost-ports.service"
# A file in sysctl.d would replace the list of another file, or be replaced by it.
_UNIT_TEXT: Final = f"""# Written by Waypost, which replaces this file.
[Unit]
Description=Keeps outgoing connections away from Waypost's ports
DefaultDependencies=no
After=local-fs.target systemd-sysctl.service
PartOf=systemd-sysctl.service
Before=sysinit.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=-/bin/sh -c 'echo $$(cat /{_KEY} /{_FOLDER}/*) | tr " " , >/{_KEY}'

[Install]
WantedBy=multi-user.target
"""


def keep(
    owner: Literal["node", "programs"], ports: Collection[int], root: Path = Path("/")
) -> None:
    """Reserve all ports of an owner, now and after each boot."""
    if not os.access(root / _KEY, os.W_OK):
        return

    folder = root / _FOLDER
    folder.mkdir(exist_ok=True)
    host.write_file(folder / owner, "".join(f"{port}\n" for port in sorted(ports)))
    for file in folder.glob("[!.]*"):  # 'sysctl -p' may have dropped the other owner's ports too.
        _add(file.read_text("ascii").split(), root)

    units = root / "etc/systemd/system"
    link = units / "multi-user.target.wants" / _UNIT
    if host.write_file(units / _UNIT, _UNIT_TEXT) or not link.is_symlink():
        host.run("systemctl", "enable", "--now", _UNIT)
        host.run("sync", link.parent)


def take(port: int, root: Path) -> bool:
    """Reserve a port until the next boot. Return False if an earlier connection still has it."""
    if not os.access(root / _KEY, os.W_OK):
        return True

    _add([str(port)], root)
    try:
        socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def _add(ports: Collection[str], root: Path) -> None:
    key = root / _KEY
    with suppress(OSError):  # A container may refuse the write although the file's mode allows it.
        entries = *key.read_text("ascii").split(), *ports
        key.write_text(",".join(entries), "ascii")  # Linux merges those that overlap.
