"""Distinguishes calls from health checks, which must not dilute the error rate of a service.

A new version gets few calls, but as many checks as the old one. Checks that were counted would
therefore make the new version look better than it is.
"""

from collections.abc import Callable
from typing import Final, Literal

from waypost._protocol.calls.call_target import PAGE_HEADER, PROBE_HEADER

RequestKind = Literal["call", "page part", "probe"]
"""Traffic reports omit probes, and list the parts of web pages separately. See ``PageRole``."""

PROBE_PATHS: Final = frozenset((
    "/health", "/health/", "/healthz", "/healthcheck", "/health/live", "/health/ready",
    "/livez", "/readyz", "/ready", "/metrics", "/metrics/",
))  # fmt: skip
"""The usual paths, which identify the checks of curl, HAProxy, Traefik and other plain clients."""
PROBE_AGENTS: Final = (
    "kube-probe/", "Envoy/HC", "Consul Health Check", "ELB-HealthChecker/", "GoogleHC/",
    "Prometheus/",
)  # fmt: skip
"""The beginnings of the ``User-Agent`` headers of programs that only check or scrape."""
PROBE_METHODS: Final = ("/grpc.health.", "/grpc.reflection.", "/grpc.channelz.")
"""The beginnings of the names of gRPC's own methods."""


def kind_of(path: str, header: Callable[[str], str | None]) -> RequestKind:
    """Classify an HTTP request. ``header`` returns the value for a name in lower case."""
    agent = header("user-agent") or ""
    if path in PROBE_PATHS or header(PROBE_HEADER) or agent.startswith(PROBE_AGENTS):
        return "probe"
    return "page part" if header(PAGE_HEADER) else "call"
