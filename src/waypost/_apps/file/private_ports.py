"""How a deploy tells ``waypost run`` which ports are protected from other programs."""

import os
from collections.abc import Iterator, MutableMapping
from itertools import repeat
from pathlib import Path
from typing import Final

from waypost.errors import Invalid

GUARD_NAME: Final = "waypost-neighbors"
# A copy of the nftables rules, which exists while they are in force.
LOADED_FILE: Final = Path("/run", GUARD_NAME, "loaded")
# The ports that the rules protect for a unit's proxy, separated by commas.
PROXY_PORTS_VARIABLE: Final = "_WAYPOST_PROXY_PORTS"


def is_private(port: int) -> bool:
    """Return True if the rules in force reserve a port for this process's user."""
    try:
        return f" {port} . {os.getuid()}" in LOADED_FILE.read_text("ascii")
    except OSError:
        return False


def take_proxy_ports(variables: MutableMapping[str, str]) -> Iterator[int]:
    """Return the ports for upstreams without a fixed one. Outside a deploy, each is 0, for any."""
    text = variables.pop(PROXY_PORTS_VARIABLE, "")  # The program may itself use 'waypost run'.
    return _reserved(text) if text else repeat(0)


def _reserved(text: str) -> Iterator[int]:
    yield from map(int, text.split(","))
    raise Invalid("The unit has fewer ports than the program has upstreams. Deploy it again.")
