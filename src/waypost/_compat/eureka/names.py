"""Map Eureka's application names and instance ids to Waypost's.

An application name is the service name in uppercase. For example, ``orders`` is ``ORDERS``, and
``team-a/orders`` is ``ORDERS.SERVICE.TEAM-A.NS``.

A Eureka instance id that is also a valid Waypost id, such as ``host:app:8080``, is used unchanged.
Any other id gets the prefix ``eureka:``, and its invalid bytes are escaped as ``@XX``. For example,
``my host`` becomes ``eureka:my@20host``.

Converting an id there and back returns the same id, whichever API it came from. To guarantee this,
a Eureka id that looks like the result of escaping is itself escaped.
"""

import re
from typing import Final
from urllib.parse import quote

from waypost.errors import Invalid
from waypost.model import (
    InstanceId,
    ServiceName,
    dotted_name,
    validate_instance_id,
    validate_service,
)
from waypost.model._limits import ID_CHARS_MAX

_ESCAPED_PREFIX: Final = "eureka:"
_VALID_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")
_BYTE_TO_ESCAPE = re.compile(rb"[^A-Za-z0-9._:-]")
_ESCAPE = re.compile(rb"@([0-9A-F]{2})")


def service_of(app: str) -> ServiceName:
    try:
        return validate_service(app)
    except Invalid:
        raise Invalid(
            f"{app[:80]!r} is not a valid application name. Use a name that is not blank and "
            "has no control characters.",
            field="app",
        ) from None


def app_of(service: ServiceName) -> str:
    """Return the Eureka application name for a service.

    A few letters share their uppercase form with other letters, as "ß" does with "ss". They are
    percent-encoded, so that one service cannot appear under the name of another.
    """
    name = dotted_name(service)
    if name.upper().lower() != name:
        name = "".join(char if char.upper().lower() == char else quote(char) for char in name)
    return name.upper()


def id_of(instance_id: str) -> InstanceId:
    if _is_plain(instance_id):
        return instance_id

    escaped = _escaped(instance_id)
    if len(escaped) > ID_CHARS_MAX:
        raise Invalid(
            f"The instanceId {instance_id[:80]!r} has {len(escaped)} characters after escaping, "
            f"but the limit is {ID_CHARS_MAX}. Shorten it, or use only letters, digits, '.', '_', "
            "':' and '-'.",
            field="instanceId",
        )
    validate_instance_id(escaped)
    return escaped


def instance_id_of(waypost_id: InstanceId) -> str:
    original = _unescaped(waypost_id)
    return waypost_id if original is None else original


def _is_plain(instance_id: str) -> bool:
    """Return True if a Eureka instance id can be used without escaping."""
    return _VALID_ID.fullmatch(instance_id) is not None and _unescaped(instance_id) is None


def _escaped(instance_id: str) -> str:
    raw = instance_id.encode("utf-8", "surrogatepass")
    escaped = _BYTE_TO_ESCAPE.sub(lambda match: b"@%02X" % ord(match[0]), raw)
    return _ESCAPED_PREFIX + escaped.decode()


def _unescaped(waypost_id: InstanceId) -> str | None:
    """Return the original Eureka id, or None if ``waypost_id`` is not an escaped id."""
    if not waypost_id.startswith(_ESCAPED_PREFIX):
        return None

    raw = waypost_id.removeprefix(_ESCAPED_PREFIX).encode()
    try:
        original = _ESCAPE.sub(lambda code: bytes.fromhex(code[1].decode()), raw).decode()
    except UnicodeDecodeError:
        return None

    # Accept the result only if ``id_of`` would convert it back to the same Waypost id.
    # ``_is_plain`` calls this function again. The recursion ends, as each round strips a prefix.
    converts_back = _escaped(original) == waypost_id and not _is_plain(original)
    return original if converts_back else None
