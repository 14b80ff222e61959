"""The values that have passed validation.

Many instances share the same values, and a lookup is four times faster than validating a value
again. Any cache may be cleared at any time.
"""

from typing import Final

valid_services: Final[dict[str, str]] = {}  # The canonical form of each service name.
valid_hosts: Final[set[str]] = set()
valid_texts: Final[set[str]] = {""}
valid_keys: Final[set[str]] = set()
VALIDATION_CACHES: Final = (valid_services, valid_hosts, valid_texts, valid_keys)
