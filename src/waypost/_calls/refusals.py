"""Recognizes the attempts that a server has turned away before its application saw the request."""

import ssl
from collections.abc import Callable
from typing import Any

from waypost._net.host_port import join_host_port
from waypost._protocol.calls.call_target import REJECTED_HEADER, target_of
from waypost.model import Instance


def is_refused_connection(error: BaseException) -> bool:
    """Return True if an error, or any error that it wraps, shows that no program listens."""
    return _has_cause(error, lambda cause: isinstance(cause, ConnectionRefusedError))


def is_refused_certificate(error: BaseException) -> bool:
    """Return True if an error, or any error that it wraps, is a TLS error about a certificate."""
    return _has_cause(error, _is_certificate_error)


def _is_certificate_error(error: BaseException) -> bool:
    reason = str(getattr(error, "reason", "")) if isinstance(error, ssl.SSLError) else ""
    return "CERTIFICATE" in reason or "UNKNOWN_CA" in reason


def _has_cause(error: object, matches: Callable[[BaseException], bool], depth: int = 8) -> bool:
    """Search the errors that a library has wrapped. ``depth`` ends a cycle of causes."""
    if not (depth and isinstance(error, BaseException)):
        return False
    inner = error.__cause__, *error.args, *getattr(error, "exceptions", ())
    return matches(error) or any(_has_cause(cause, matches, depth - 1) for cause in inner)


def is_from_other_service(instance: Instance, response: Any) -> bool:
    """Return True if a response with status 421 says that another service has this address.

    Waypost's hook in a server sends that response to a call that is meant for a different service.
    """
    target = target_of(instance.service, instance.host, instance.port)
    return bool(response.headers.get(REJECTED_HEADER) == target)


def why_misdirected(instance: Instance) -> str:
    """Return the error message for a response that ``is_from_other_service``."""
    return (
        f"The server at {join_host_port(instance.host, instance.port)} is not "
        f"{instance.service!r}, or its program is down, so it has rejected the call. Check its "
        f"log. If it is another service, deregister the instance {instance.id}, or add a hook for "
        "that name to the server."
    )
