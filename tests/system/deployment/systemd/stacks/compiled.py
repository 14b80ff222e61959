"""The rows for Spring Boot, Go and Cargo."""

from typing import Final

from tests.system.deployment.systemd.stacks.site import Stack

ROWS: Final[list[Stack]] = []
