"""The names of a client's environment variables.

They have their own module, because ``waypost run`` reads them before it imports the client.
"""

import os
from typing import Final

TRAFFIC_VARIABLE: Final = "WAYPOST_REPORT_TRAFFIC"
ACCESS_LOG_VARIABLE: Final = "WAYPOST_ACCESS_LOG"
OVERRIDE_VARIABLE: Final = "WAYPOST_OVERRIDE"
VERSION_VARIABLE: Final = "WAYPOST_VERSION"
ZONE_VARIABLE: Final = "WAYPOST_ZONE"
REGISTER_VARIABLE: Final = "WAYPOST_REGISTER"
NOT_REGISTERED: Final = f"is not registered, because ${REGISTER_VARIABLE} is off."
HOST_VARIABLE: Final = "WAYPOST_INSTANCE_HOST"
READY_PORT_VARIABLE: Final = "WAYPOST_READY_PORT"
NO_PATCH_VARIABLE: Final = "WAYPOST_NO_PATCH"
NAMESPACE_VARIABLE: Final = "WAYPOST_NAMESPACE"

# The value that selects no namespace. An empty variable cannot, because it counts as unset.
NO_NAMESPACE: Final = "/"

VARIABLES: Final = (
    TRAFFIC_VARIABLE,
    ACCESS_LOG_VARIABLE,
    OVERRIDE_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
    REGISTER_VARIABLE,
    HOST_VARIABLE,
    READY_PORT_VARIABLE,
    NO_PATCH_VARIABLE,
    NAMESPACE_VARIABLE,
)


def is_on(variable: str) -> bool:
    """Return True unless an environment variable switches its feature off."""
    return os.environ.get(variable, "").strip().lower() not in ("0", "false", "no", "off")
