"""The rows for npm, pnpm and Yarn."""

from typing import Final

from tests.system.deployment.systemd.stacks.site import Stack

ROWS: Final[list[Stack]] = []
