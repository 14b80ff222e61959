"""Determines the name of this process in the service dependency graph."""

import os
import sys
from pathlib import Path
from typing import Final

from waypost.model import qualified

# The services that the server integrations have registered in this process.
served: Final[list[str]] = []


def own_name(namespace: str) -> str:
    """Return ``$WAYPOST_SERVICE``, or else the first served name, or else the program's name."""
    name = os.environ.get("WAYPOST_SERVICE")
    if not name:
        name = served[0] if served else _program_name()

    encodable = name.encode(errors="replace").decode()
    return qualified(encodable, namespace)


def _program_name() -> str:
    command = sys.argv[0] if sys.argv else ""
    program = Path(command.lstrip("-") or "python")  # The command can be "-c" or "-m".
    return program.parent.name if program.stem == "__main__" else program.stem
