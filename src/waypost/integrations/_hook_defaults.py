"""The options that ``instrument`` passes to the hooks, without importing them."""

from typing import Any, Final

defaults: Final[dict[str, dict[str, Any]]] = {}
"""The options by service name. They apply where a hook sets none."""
