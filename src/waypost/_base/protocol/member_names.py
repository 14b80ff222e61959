"""Validate the names of cluster members."""

import re
from typing import Final

from waypost.errors import Invalid

_NODE_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")


def is_member_name(name: str) -> bool:
    return _NODE_NAME.fullmatch(name) is not None


def validate_member_name(name: str) -> None:
    if not is_member_name(name):
        raise Invalid(
            f"{name!r} is not a valid node name. Use 1 to 63 lowercase letters, digits and "
            "hyphens, and do not start or end with a hyphen.",
            field="name",
        )
