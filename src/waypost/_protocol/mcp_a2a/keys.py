"""The metadata keys that hold the descriptions of MCP servers and A2A agents.

Most clients never handle a description. They import only this module, because ``descriptions``
takes much longer to load.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

Description = Mapping[str, Any]
"""The ``server.json`` of an MCP server, or the agent card of an A2A agent."""
FIRST_KEYS: Final = frozenset(("mcp", "mcp-0", "a2a-0"))
"""The metadata keys that mark an instance as an MCP server or an A2A agent."""
_CHUNK_KEY: Final = re.compile(r"(mcp|a2a)-\d+")


def chunks_in(meta: Mapping[str, str]) -> dict[str, str]:
    """Return the metadata pairs that contain description chunks."""
    return {key: value for key, value in meta.items() if _CHUNK_KEY.fullmatch(key)}
