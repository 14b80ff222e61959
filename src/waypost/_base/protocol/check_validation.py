"""Validate the health checks and nodes that clients register. See ``health_checks``.

Code that runs after ``validate_check`` or ``validate_node`` does not check the same limits again.

Script checks are restricted, because they execute a program. A registry node runs them only if it
was started with ``--check-scripts``, and accepts them only from local programs through the Consul
API.
"""

import re
from collections.abc import Sequence
from typing import Final

from waypost._base.net.host_port import parse_host_port
from waypost._base.protocol.health_checks import Check, NodeEntry, NodeName, masked_url
from waypost.errors import Invalid
from waypost.model import (
    InstanceId,
    ServiceName,
    is_malformed_ipv4,
    validate_instance_id,
    validate_service,
)
from waypost.model._limits import (
    ARGS_MAX,
    BODY_CHARS_MAX,
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    CHECKS_PER_OWNER_MAX,
    DEREGISTER_AFTER_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    NODE_CHARS_MAX,
    TARGET_CHARS_MAX,
)

_WITHOUT_CONTROL_CHARS: Final = re.compile(r"[^\x00-\x1f\x7f]+")
_METHOD: Final = re.compile(r"[A-Z]{1,16}")
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}")

# The headers that control HTTP request framing. Checks may not set them, because that would enable
# request smuggling.
FRAMING: Final = frozenset(("connection", "content-length", "transfer-encoding", "upgrade"))

_URL: Final = re.compile(
    r"(?i:https?)://"
    r"(?:[^/?#]*@)?"  # The user and the password
    r"(?P<host>\[[0-9A-Fa-f:.]+\]|[\w.-]+|(?=:\d))"  # It may be empty if a port follows
    r"(?::(?P<port>\d{0,5}))?"
    r"(?:[/?#].*)?"  # The path, the query and the fragment
)


def validate_check(check: Check, scripts_on: NodeName = "") -> None:
    """Validate the fields of a health check, and raise ``Invalid`` if any is out of range.

    A script check is valid only if it is assigned to the node named by ``scripts_on``.
    """
    validate_check_id(check.id)
    if check.kind == "script" or check.args or check.runs_on:
        _validate_script(check, scripts_on)
    _validate_target(check)

    if check.kind in ("http", "tcp", "grpc", "alias", "script"):
        _validate_duration("interval", check.interval_ms, INTERVAL_MS_MIN, INTERVAL_MS_MAX)
    if check.timeout_ms:
        _validate_duration("timeout", check.timeout_ms, 1, INTERVAL_MS_MAX)
    if check.kind == "ttl":
        _validate_duration("ttl", check.ttl_ms, CHECK_TTL_MS_MIN, CHECK_TTL_MS_MAX)

    if not _METHOD.fullmatch(check.method):
        raise Invalid(
            f"The check method {check.method[:20]!r} is not a valid HTTP method. Use an uppercase "
            "method such as GET or HEAD.",
            field="check.method",
        )
    _validate_headers(check.headers)
    if len(check.body) > BODY_CHARS_MAX:
        raise _too_large("check.body", f"{len(check.body)} characters", BODY_CHARS_MAX)

    for field, count in (("up_after", check.up_after), ("down_after", check.down_after)):
        if not 1 <= count <= IN_A_ROW_MAX:
            raise Invalid(
                f"The check's {field} must be between 1 and {IN_A_ROW_MAX}, but it is {count}. "
                "Use 2 for most checks, or 1 to act on every probe.",
                field=f"check.{field}",
            )
    if check.deregister_after_ms:
        _validate_duration(
            "deregister_after", check.deregister_after_ms, 1_000, DEREGISTER_AFTER_MS_MAX
        )


def validate_check_count(count: int) -> None:
    """Raise ``Invalid`` if one instance or node cannot have this many checks."""
    if count > CHECKS_PER_OWNER_MAX:
        raise _too_large("checks", f"{count} entries", CHECKS_PER_OWNER_MAX)


def validate_checks(checks: Sequence[Check]) -> None:
    """Raise ``Invalid`` if there are too many checks, duplicate ids or invalid checks."""
    validate_check_count(len(checks))
    seen_ids: set[str] = set()
    for check in checks:
        validate_check(check)
        if check.id in seen_ids:
            raise Invalid(
                f"Two checks have the id {check.id[:80]!r}. Give each check a unique id.",
                field="check.id",
            )
        seen_ids.add(check.id)


def validate_check_id(check_id: str) -> None:
    if not _WITHOUT_CONTROL_CHARS.fullmatch(check_id):
        raise Invalid(
            f"The check id {check_id[:80]!r} is empty or contains control characters. Use an id "
            "such as 'http' or 'service:web-1'.",
            field="check.id",
        )


def validate_instance_or_node(
    service: ServiceName, instance_id: InstanceId, node: NodeName
) -> None:
    """Raise ``Invalid`` unless the arguments identify exactly one instance or node."""
    if bool(service) == bool(node):
        raise Invalid(
            "A check must belong to either an instance (service and id) or a node. Specify "
            "exactly one of them.",
            field="node" if node else "service",
        )
    if node:
        validate_node_name(node)
    else:
        validate_service(service)
        validate_instance_id(instance_id)


def validate_node_name(name: NodeName) -> None:
    if len(name) > NODE_CHARS_MAX or not _WITHOUT_CONTROL_CHARS.fullmatch(name):
        raise Invalid(
            f"The node name {name[:80]!r} must have 1 to {NODE_CHARS_MAX} characters and no "
            "control characters. The host name is usually a good choice.",
            field="node",
        )


def validate_node(entry: NodeEntry) -> None:
    """Raise ``Invalid`` unless every field of a node entry is within its limits."""
    validate_node_name(entry.name)
    for field, text in (("address", entry.address), ("id", entry.id)):
        if len(text) > NODE_CHARS_MAX:
            raise _too_large(f"node.{field}", f"{len(text)} characters", NODE_CHARS_MAX)
    for field, pairs in (("tagged_addresses", entry.tagged_addresses), ("meta", entry.meta)):
        if len(pairs) > META_PAIRS_MAX:
            raise _too_large(f"node.{field}", f"{len(pairs)} pairs", META_PAIRS_MAX)
        for key, value in pairs.items():
            if not 1 <= len(key) <= 128 or len(value) > META_VALUE_CHARS_MAX:
                raise Invalid(
                    f"The entry {key[:80]!r} in node.{field} is invalid. Keys must have 1 to 128 "
                    f"characters, and values at most {META_VALUE_CHARS_MAX} (this value has "
                    f"{len(value)}).",
                    field=f"node.{field}",
                )


def _validate_target(check: Check) -> None:
    target = check.target
    kind = check.kind
    if len(target) > TARGET_CHARS_MAX:
        raise _too_large("check.target", f"{len(target)} characters", TARGET_CHARS_MAX)

    match kind:
        case "http":
            is_valid = _is_http_url(target)
            remedy = "Use a URL that starts with http:// or https://."
        case "tcp":
            is_valid = _is_host_port(target)
            remedy = "Use host:port, such as 10.0.0.1:8080."
        case "grpc":
            address, _, service = target.partition("/")
            is_valid = _is_host_port(address) and service.isprintable()
            remedy = "Use host:port or host:port/service."
        case "alias":
            service, _, instance_id = target.rpartition("/")
            is_valid = bool(service and instance_id)
            remedy = "Use service/instance."
        case "ttl" | "manual":
            is_valid = not target
            remedy = "Omit the target, because this kind of check is not probed."
        case "script":
            is_valid = not target
            remedy = "Omit the target, and put the program in 'args'."

    if not is_valid:
        raise Invalid(
            f"The target {masked_url(target)[:80]!r} is not valid for a check of kind {kind!r}. "
            f"{remedy}",
            field="check.target",
        )


def _validate_script(check: Check, scripts_on: NodeName) -> None:
    if not scripts_on or check.kind != "script" or check.runs_on != scripts_on:
        raise Invalid(
            "Script checks are accepted only through the Consul API, from a local program, on a "
            "node started with '--with consul --check-scripts'. A secured registry also requires "
            "the node's Unix socket. Use a ttl, http, tcp or grpc check instead.",
            field="check.kind",
        )
    if not 1 <= len(check.args) <= ARGS_MAX or not check.args[0]:
        raise Invalid(
            f"The script's check.args must start with a program name and have at most {ARGS_MAX} "
            f"entries ({len(check.args)} given).",
            field="check.args",
        )
    for arg in check.args:
        if len(arg) > TARGET_CHARS_MAX or "\0" in arg:
            raise _too_large(
                "check.args", f"{len(arg)} characters in one argument", TARGET_CHARS_MAX
            )


def _is_http_url(text: str) -> bool:
    url = _URL.fullmatch(text)
    if url is None or is_malformed_ipv4(url["host"]):
        return False
    port = int(url["port"] or 80)
    return 1 <= port <= 65_535 and text.isprintable()


def _is_host_port(text: str) -> bool:
    try:
        # As in Go, an empty host means the local machine.
        host, _ = parse_host_port("localhost" + text if text.startswith(":") else text)
    except ValueError:
        return False
    return not is_malformed_ipv4(host)


def _validate_headers(headers: dict[str, str]) -> None:
    if len(headers) > HEADERS_MAX:
        raise _too_large("check.headers", f"{len(headers)} headers", HEADERS_MAX)
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(name):
            raise Invalid(
                f"{name[:80]!r} is not a valid header name for a check (RFC 9110, section 5.1).",
                field="check.headers",
            )
        if name.lower() in FRAMING:
            raise Invalid(
                f"The header {name!r} is set by the prober. Remove it from the check's headers.",
                field="check.headers",
            )
        if len(value) > HEADER_CHARS_MAX or not value.isprintable() or not value.isascii():
            raise Invalid(
                f"The value of the check header {name!r} must be printable ASCII with at most "
                f"{HEADER_CHARS_MAX} characters.",
                field="check.headers",
            )


def _validate_duration(field: str, duration_ms: int, least_ms: int, most_ms: int) -> None:
    if not least_ms <= duration_ms <= most_ms:
        raise Invalid(
            f"The check's {field} must be between {least_ms / 1000:g} s and "
            f"{most_ms // 3_600_000} h, but it is {duration_ms / 1000:g} s.",
            field=f"check.{field}",
        )


def _too_large(field: str, size: str, limit: int) -> Invalid:
    return Invalid(f"The field {field} has {size}, but the limit is {limit}.", field=field)
