"""The size limit of the xDS API."""

from typing import Final

XDS_REQUEST_BYTES_MAX: Final = 2 << 20
"""The maximum size of an xDS request, which is parsed in one step.

The limit leaves room for a client that reconnects with the versions of 20,000 long resource names.
"""
