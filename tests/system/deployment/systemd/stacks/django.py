"""The rows for Django."""

from typing import Final

from tests.system.deployment.systemd.stacks.site import Stack

ROWS: Final[list[Stack]] = []
