"""Parse and format ``host:port`` addresses.

An IPv6 host has brackets inside an address or a URL (RFC 3986, section 3.2.2), and none elsewhere.
"""

import re
from typing import Final

_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,253}")
_IPV6: Final = re.compile(r"[0-9A-Fa-f:.]{2,45}(%[A-Za-z0-9._-]{1,32})?")
_PORT: Final = re.compile(r"[0-9]{1,5}")


class MalformedAddress(ValueError):
    """The message quotes the invalid part. ``unquoted`` is for a text that may hold a secret."""

    def __init__(self, part: str, role: str, problem: str) -> None:
        super().__init__(f"{part!r} {problem}")
        self.unquoted = f"{role} {problem}"


def url_host(host: str) -> str:
    """Return the host as it is written in a URL, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host else host


def join_host_port(host: str, port: int) -> str:
    return f"{url_host(host)}:{port}"


def split_host_port(address: str) -> tuple[str, int]:
    """Split a valid address into its host and port. Return ``("", 0)`` for an empty address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port or 0)


def parse_host_port(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Split an untrusted ``host:port`` address into its host, without brackets, and its port.

    The address must have a port if ``default_port`` is None. An IPv6 host may be written without
    brackets, as in Dubbo URLs. The text after its last colon is then the port only if
    ``default_port`` is None.

    Raise ``MalformedAddress`` if the text is no such address.
    """
    if text.startswith("["):
        host, closed, rest = text[1:].partition("]")
        before_colon, colon, port = rest.partition(":")
        if not closed or before_colon:
            raise MalformedAddress(text, "it", "must be '[host]' or '[host]:port'")
        is_valid = _IPV6.fullmatch(host) is not None
    else:
        host, colon, port = text.rpartition(":")
        is_all_ipv6_host = ":" in host and default_port is not None
        if not colon or is_all_ipv6_host:
            host = text
            colon = ""
        # The split above turns an IPv6 address without a port, such as "fe80::1", into the host
        # "fe80:" and the port "1". Reject such a host, which is recognizable by its single trailing
        # colon.
        is_cut = host.endswith(":") and not host.endswith("::")
        pattern = _IPV6 if host.count(":") > 1 else _NAME
        is_valid = not is_cut and pattern.fullmatch(host) is not None

    if not is_valid:
        raise MalformedAddress(host, "its host", "is neither a host name nor an IP address")

    if not colon:
        if default_port is None:
            raise MalformedAddress(text, "it", "has no port")
        return host, default_port

    if not (_PORT.fullmatch(port) and 1 <= int(port) <= 65_535):
        raise MalformedAddress(port, "the text after ':'", "is not a port from 1 to 65535")
    return host, int(port)
