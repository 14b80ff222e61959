"""Warns about upstreams whose database or broker driver may bypass the proxy.

Some drivers, such as Kafka's, ask the first server for the addresses of the others, and then
connect to those directly. This module recognizes them by the scheme or the port in their URL.
"""

import re
from typing import Final

from waypost.errors import Invalid

_ONE_SERVER: Final = "Register only the primary, and call it with {}://."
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
"""The remedy for each word of a scheme, such as ``redis+sentinel`` or ``rediss+cluster``."""
_USUAL_PORTS: Final = {
    4222: "nats",
    9042: "cassandra",
    9092: "kafka",
    9093: "kafka",
    11210: "couchbase",
    26379: "sentinel",
    27017: "mongodb",
}
"""The system behind each well-known port, because many drivers accept no scheme.

Neo4j and Redis Cluster are missing, because drivers that stay with one server use the same ports.
"""
_HTTP_SCHEMES: Final = "http", "https", "ws", "wss", "grpc", "grpcs"
"""The schemes whose port suggests nothing. For example, Alertmanager serves HTTP on 9093."""
_MONGODB_SINGLE_ADDRESS: Final = re.compile(
    r"[?&;](directConnection|loadBalanced)=true\b", re.IGNORECASE
)
"""The options with which MongoDB's drivers use only the address in the URL."""


def refuse_unusable(scheme: str) -> None:
    """Raise ``Invalid`` for a scheme whose driver never connects to the address in the URL."""
    if scheme.endswith("+srv"):
        raise Invalid(
            f"A URL with {scheme}:// makes the driver look up its servers in DNS, so it cannot use "
            f"the proxy. Write {scheme.removesuffix('+srv')}:// instead.",
            field="upstream",
        )


def bypass_warning(scheme: str, host: str, port: int | None, url: str = "") -> str:
    """Return the warning for an upstream whose driver may leave the proxy, or ""."""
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
