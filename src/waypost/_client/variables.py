"""The environment variables of a client. ``waypost run`` reads them before it imports one."""

import os
from collections.abc import Iterable
from typing import Final

TRAFFIC_VARIABLE: Final = "WAYPOST_REPORT_TRAFFIC"
OVERRIDE_VARIABLE: Final = "WAYPOST_OVERRIDE"
VERSION_VARIABLE: Final = "WAYPOST_VERSION"
ZONE_VARIABLE: Final = "WAYPOST_ZONE"
REGISTER_VARIABLE: Final = "WAYPOST_REGISTER"
NOT_REGISTERED: Final = f"is not registered, because ${REGISTER_VARIABLE} is off."
HOST_VARIABLE: Final = "WAYPOST_INSTANCE_HOST"
READY_PORT_VARIABLE: Final = "WAYPOST_READY_PORT"
NO_PATCH_VARIABLE: Final = "WAYPOST_NO_PATCH"
LANE_VARIABLE: Final = "WAYPOST_LANE"
NAMESPACE_VARIABLE: Final = "WAYPOST_NAMESPACE"
NO_NAMESPACE: Final = "/"
"""The value that selects no namespace where an empty text means "not set"."""
_SPELL_CHECKED: Final = (
    TRAFFIC_VARIABLE,
    OVERRIDE_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
    REGISTER_VARIABLE,
    HOST_VARIABLE,
    READY_PORT_VARIABLE,
    NO_PATCH_VARIABLE,
    LANE_VARIABLE,
    NAMESPACE_VARIABLE,
)
_PREFIX: Final = "WAYPOST_"
_SIMILARITY_MIN: Final = 0.85
"""It admits one wrong letter in seven, but not a Kubernetes name like ``WAYPOST_REDIS_PORT``."""


def misspelled(names: Iterable[str]) -> dict[str, str]:
    """Return the names that nearly match a variable of this module, each with that variable."""
    known = [each.removeprefix(_PREFIX) for each in _SPELL_CHECKED]
    found: dict[str, str] = {}
    for name in names:
        if name.startswith(_PREFIX) and name not in _SPELL_CHECKED:
            from difflib import get_close_matches

            if close := get_close_matches(name.removeprefix(_PREFIX), known, 1, _SIMILARITY_MIN):
                found[name] = _PREFIX + close[0]
    return found


def is_on(variable: str) -> bool:
    """Return True unless an environment variable switches its feature off."""
    return os.environ.get(variable, "").strip().lower() not in ("0", "false", "no", "off")
