"""Validation of the names of cluster members."""

import re
from typing import Final

from waypost.errors import Invalid

_NODE_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")


def validate_member_name(name: str) -> None:
    """Raise ``Invalid`` unless this is a valid name for a node."""
    if not _NODE_NAME.fullmatch(name):
        raise Invalid(
            f"name: {name!r} is not a node name: use 1 to 63 lower-case letters, digits and inner "
            "hyphens",
            field="name",
        )
