"""The HTTP methods that may be repeated, for the Python client and for the routes of proxies."""

from typing import Final

SAFE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS", "TRACE"))
IDEMPOTENT_METHODS: Final = SAFE_METHODS | {"PUT", "DELETE"}
"""The idempotent HTTP methods, as defined in RFC 9110, section 9.2.2."""
