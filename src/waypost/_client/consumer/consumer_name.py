"""Determines the name of this process in the service dependency graph."""

import os
import sys
from pathlib import Path
from typing import Final

from waypost.model import qualified

served: Final[list[str]] = []
"""The names of the services that the server integrations have registered in this process."""


def own_name(namespace: str) -> str:
    program = Path(next(iter(sys.argv), "").lstrip("-") or "python")
    name = program.parent.name if program.stem == "__main__" else program.stem
    name = os.environ.get("WAYPOST_SERVICE") or next(iter(served), name)
    return qualified(name.encode(errors="replace").decode(), namespace)
