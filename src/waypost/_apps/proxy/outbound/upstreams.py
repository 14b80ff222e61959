"""Parses the upstreams that a user names, and opens their local ports.

The user names an upstream in one of three ways:

- With a fixed local port, as in ``orders:9000`` (``open_fixed``).
- In a variable such as ``URL=http://orders.waypost/v1``, which becomes something like
  ``http://127.0.0.1:41234/v1`` (``open_in_variable``).
- In a pair of variables, one with the host and one with the port (``open_in_pair``).

``waypost run`` uses this module before it starts the program, so it must not import the client.
"""

import re
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import repeat
from typing import Final, NamedTuple

from waypost._base.net.host_port import join_host_port
from waypost._base.net.os_errors import failure_reason
from waypost._base.protocol.calls.destinations import full_host_of
from waypost._base.protocol.calls.service_hosts import parse_list_host
from waypost.errors import Invalid
from waypost.model import validate_service

_ONE_SERVER: Final = "Register only the primary, and call it with {}://."

# The remedy for each word of a scheme, such as `redis+sentinel` or `rediss+cluster`.
_REMEDIES: Final = {
    "mongodb": "Use one host with directConnection=true, and register only the primary.",
    "kafka": "Let a single broker advertise the address of a fixed upstream, such as "
    "127.0.0.1:9092. With several brokers, use their own addresses and TLS.",
    "nats": "Start the servers with --no_advertise.",
    "neo4j": _ONE_SERVER.format("bolt"),
    "sentinel": _ONE_SERVER.format("redis"),
    **dict.fromkeys(
        ("cluster", "cassandra", "couchbase"),
        "The proxy cannot serve this protocol, so use the servers' own addresses and TLS.",
    ),
}

# The system behind each well-known port, because many drivers accept no scheme. Neo4j and Redis
# Cluster are missing, because drivers that stay with one server use the same ports.
_USUAL_PORTS: Final = {
    4222: "nats",
    9042: "cassandra",
    9092: "kafka",
    9093: "kafka",
    11210: "couchbase",
    26379: "sentinel",
    27017: "mongodb",
}

# The schemes whose port suggests nothing. For example, Alertmanager serves HTTP on 9093.
_HTTP_SCHEMES: Final = "http", "https", "ws", "wss", "grpc", "grpcs"

# The options with which MongoDB's drivers use only the address in the URL.
_MONGODB_SINGLE_ADDRESS: Final = re.compile(
    r"[?&;](directConnection|loadBalanced)=true\b", re.IGNORECASE
)

LOOPBACK: Final = "127.0.0.1"
_ANY_PORTS: Final = repeat(0)

# The listen backlog is the default maximum of Linux, because a program may open many connections
# before the proxy runs.
BACKLOG: Final = 4_096

# The schemes that are balanced per request, and the scheme with which a program calls the port.
_LOCAL_SCHEMES: Final = {
    "http": "http", "https": "http", "ws": "ws", "wss": "ws", "grpc": "grpc", "grpcs": "grpc",
}  # fmt: skip

_SCHEME: Final = r"(?P<scheme>[a-z][a-z0-9+.-]*)://"
_FIXED: Final = re.compile(rf"(?:{_SCHEME})?(?P<name>[a-z0-9_./-]+):(?P<port>[0-9]{{1,5}})/?")

# Matches a service's host in a URL, or in `a.waypost:9092,b:9092` or `dns:///a.waypost:80`.
_IN_VARIABLE: Final = re.compile(
    r"(?:"  # The host is preceded by one of these:
    rf"{_SCHEME}(?P<user>[^/?#\s]*@)?"  # a scheme with an optional user,
    r"|(?<![\w./-])"  # nothing that could belong to a name or a path,
    r"|(?<=:///)"  # or the ":///" of a gRPC target.
    r")"
    r"(?P<host>[\w.-]+\.waypost)\.?"
    r"(?::(?P<port>[0-9]{1,5}))?"
    r"(?![\w.:@-])",  # The address must end here.
    re.IGNORECASE | re.ASCII,
)

# The variables that name an HTTP proxy. gRPC uses the one for HTTPS even for a channel without TLS.
_PROXY_VARIABLES: Final = "http_proxy", "https_proxy", "grpc_proxy", "all_proxy"

# Matches the text before a host that is only the value of a query parameter.
_IN_QUERY: Final = re.compile(r"://[^?]*\?\S*=$")


def _refuse_unusable(scheme: str) -> None:
    """Raise ``Invalid`` for a scheme whose driver never connects to the address in the URL."""
    if scheme.endswith("+srv"):
        raise Invalid(
            f"A URL with {scheme}:// makes the driver look up its servers in DNS, so it cannot use "
            f"the proxy. Write {scheme.removesuffix('+srv')}:// instead.",
            field="upstream",
        )


def _bypass_warning(scheme: str, host: str, port: int | None, url: str = "") -> str:
    """Return the warning for an upstream whose driver may leave the proxy, or "".

    Some drivers, such as Kafka's, ask the first server for the addresses of the others, and then
    connect to those directly. The scheme or the port in their URL gives them away.
    """
    systems = [word for word in re.split(r"[+.-]", scheme) if word in _REMEDIES]
    if systems:
        system = systems[0]
        subject = f"A driver for {scheme}://"
    elif port in _USUAL_PORTS and scheme not in _HTTP_SCHEMES:
        system = _USUAL_PORTS[port]
        subject = f"The port {port} suggests {system}, whose drivers"
    else:
        return ""

    if system == "mongodb" and _MONGODB_SINGLE_ADDRESS.search(url):
        return ""
    return (
        f"{subject} can connect to the addresses that {host} announces. Those connections bypass "
        f"the proxy and its mutual TLS. {_REMEDIES[system]}"
    )


class Upstream(NamedTuple):
    """A service and the local port that leads to it."""

    scheme: str  # The scheme, or "" for a host and a port alone.
    host: str  # The service's host under ".waypost".
    port: int | None  # The port in the user's URL, which selects one of an instance's ports.
    sockets: list[socket.socket]
    warning: str = ""  # The risk that the caller's driver bypasses the proxy, or "".

    @property
    def is_http(self) -> bool:
        return self.scheme in _LOCAL_SCHEMES

    @property
    def detects_http2(self) -> bool:
        """Whether the proxy checks for HTTP/2 before it treats a connection as plain TCP."""
        return not self.is_http and self.scheme != "tcp"

    @property
    def address(self) -> str:
        return join_host_port(*self.sockets[0].getsockname()[:2])


def open_fixed(text: str, address: str = LOOPBACK) -> Upstream:
    """Listen for an upstream of the form ``[SCHEME://]SERVICE:PORT``, or raise ``Invalid``."""
    match = _FIXED.fullmatch(text.lower())
    if match is None or int(match["port"]) > 65_535:
        raise Invalid(
            "An upstream must be a service and a local port, without a path or a password. Write "
            "orders:9000 for HTTP or gRPC, or tcp://redis:6379 for another protocol.",
            field="upstream",
        )

    host = match["name"]
    if not host.endswith(".waypost"):
        validate_service(host)
        host = full_host_of(host)
    validate_host(host)
    scheme = match["scheme"] or "http"
    _refuse_unusable(scheme)

    port = int(match["port"])
    addresses = [address]
    # Many clients try IPv6 first for "localhost", and some try nothing else.
    if address == LOOPBACK and port and _has_ipv6():
        addresses.append("::1")
    sockets = [_listen(local_address, port) for local_address in addresses]
    return Upstream(
        scheme, host, port=None, sockets=sockets, warning=_bypass_warning(scheme, host, port)
    )


def open_in_variable(
    name: str, env: Mapping[str, str], local_ports: Iterator[int] = _ANY_PORTS
) -> tuple[str, list[Upstream]]:
    """Listen for each service in a variable, and return the new value with the upstreams.

    Raises:
        Invalid: The variable names no service. The message omits the value, which may be a secret.
    """
    value = env.get(name, "")
    upstreams = list[Upstream]()
    address_starts = {match.start() for match in _addresses_in(value)}

    def replace(match: re.Match[str]) -> str:
        if match.start() not in address_starts:
            return match[0]

        upstream = _open_address(match, value, next(local_ports))
        upstreams.append(upstream)
        return _local_address(match, upstream)

    new_value = _IN_VARIABLE.sub(replace, value)
    if not upstreams:
        problem = "has no URL or HOST:PORT under .waypost" if value else "is not set"
        raise Invalid(
            f"The variable ${name} {problem}. Set it to a URL such as http://orders.waypost. If it "
            "has only a host, name the variable with the port in the next --upstream.",
            field="upstream",
        )
    return new_value, upstreams


def _open_address(match: re.Match[str], value: str, local_port: int) -> Upstream:
    """Listen for the service whose address was matched in the value of a variable."""
    scheme = (match["scheme"] or "").lower()
    port = int(match["port"] or 0) or None  # The port 0 counts as no port.
    host = match["host"].lower()
    validate_host(host)

    warning = _bypass_warning(scheme, host, port, value)
    return Upstream(scheme, host, port, [_listen(LOOPBACK, local_port)], warning)


def _local_address(match: re.Match[str], upstream: Upstream) -> str:
    """Return the text that replaces a matched address, so that it leads to the local port."""
    prefix = ""
    if upstream.scheme:
        local_scheme = _LOCAL_SCHEMES.get(upstream.scheme, match["scheme"])
        prefix = f"{local_scheme}://"
    user = match["user"] or ""
    return f"{prefix}{user}{upstream.address}"


def open_in_pair(
    host_name: str, port_name: str, env: Mapping[str, str], local_ports: Iterator[int] = _ANY_PORTS
) -> tuple[str, str, Upstream]:
    """Listen for a service whose host and port are in two variables, and return their new values.

    The host may have a scheme, which only selects the protocol.
    """
    match = _IN_VARIABLE.fullmatch(env.get(host_name, ""))
    if match is None or match["user"] or match["port"]:
        raise Invalid(
            f"The variable ${host_name} must have only a host, because ${port_name} has the port. "
            "Set it to a host such as http://orders.waypost or redis.waypost.",
            field="upstream",
        )

    host = match["host"].lower()
    validate_host(host)
    scheme = (match["scheme"] or "").lower()
    _refuse_unusable(scheme)

    port = int(env[port_name]) or None
    listener = _listen(LOOPBACK, next(local_ports))
    upstream = Upstream(scheme, host, port, [listener], _bypass_warning(scheme, host, port))
    return LOOPBACK, str(listener.getsockname()[1]), upstream


def services_in(value: str) -> list[str]:
    """Return the services that the value of a variable names, or raise ``Invalid``."""
    return [validate_host(match["host"].lower()) for match in _addresses_in(value)]


def _addresses_in(value: str) -> list[re.Match[str]]:
    """Return the addresses in a variable that a local port can replace."""
    addresses = list[re.Match[str]]()
    for match in _IN_VARIABLE.finditer(value):
        before = value[: match.start()]
        continues_list = bool(addresses) and before.endswith(",")
        # A host without a scheme or a port is left alone, because the program gets its port from
        # elsewhere and would not use the local one. A later host in a list is an exception.
        may_have_port = match["scheme"] or match["port"] or continues_list
        if may_have_port and not _IN_QUERY.search(before):
            _refuse_unusable((match["scheme"] or "").lower())
            addresses.append(match)
    return addresses


def loopback_exemptions(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that keep calls to the local ports away from a company's proxy."""
    if not any(env.get(name) or env.get(name.upper()) for name in _PROXY_VARIABLES):
        return {}

    lower = env.get("no_proxy", "")
    upper = env.get("NO_PROXY", "")
    exempt = {"no_proxy": lower or upper, "NO_PROXY": upper or lower}
    is_no_proxy_wildcard = exempt["no_proxy"] == "*"
    # A value of "*" already exempts every host, so it stays as it is.
    exempt = {name: hosts for name, hosts in exempt.items() if hosts != "*"}
    # gRPC reads no_grpc_proxy instead of no_proxy if it is set, and does not understand "*".
    if "no_grpc_proxy" in env or is_no_proxy_wildcard:
        exempt["no_grpc_proxy"] = env.get("no_grpc_proxy", "")
    return {name: f"{hosts},{LOOPBACK},localhost".lstrip(",") for name, hosts in exempt.items()}


def validate_host(host: str) -> str:
    """Return the service of a host under .waypost, or raise ``Invalid``."""
    # The result can become a grant, so "orders.pick" must not stand for the service "orders".
    candidates, _ = parse_list_host(host.removesuffix(".waypost"))
    if not candidates:
        raise Invalid(
            f"{host} names a machine. Name a service, as in orders.waypost.", field="upstream"
        )

    # The long form "primary.db.service.waypost" has several readings. The first is the service
    # "primary.db", and the second is the service "db" with the tag "primary". Prefer the second.
    candidate = candidates[1] if len(candidates) > 1 else candidates[0]
    return validate_service(candidate.service)


def _has_ipv6() -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        probe.bind(("::1", 0))
        return True
    return False


def _listen(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        return socket.create_server((address, port), family=family, backlog=BACKLOG)
    except OSError as error:
        why = failure_reason(error)
        raise Invalid(
            f"Cannot listen on {join_host_port(address, port)} ({why}). Choose a free port on an "
            "address of this machine.",
            field="upstream",
        ) from None
