"""Check for the optional packages that xDS needs, on a node or an agent."""

import importlib

from waypost.errors import Rejected


def require_xds() -> None:
    """Import the xDS server, or raise ``Rejected`` if a package is missing."""
    try:
        importlib.import_module("waypost._compat.xds.server")
    except ModuleNotFoundError as error:
        raise Rejected(
            f"The xDS API requires {error.name}, which is not installed. Run 'pip install grpcio "
            "protobuf'."
        ) from None
