"""Translate between the ports of a Kubernetes Service and those of a Waypost instance.

A Waypost instance has one *main port*, which consumers call, and may have further named ports.
Kubernetes has no main port, so the sync chooses one by the ports' names and protocols. Kubernetes
also requires every port name to be a DNS label.
"""

import re
from collections.abc import Sequence
from typing import Final

from lightkube.models.discovery_v1 import EndpointPort

from waypost.errors import Invalid

DNS_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_LABEL_CHARS_MAX: Final = 63
"""The maximum length of a DNS label (RFC 1123)."""
_AUXILIARY: Final = re.compile(
    r"\b(metrics?|prom(etheus)?|exporter|monitoring|telemetry|health(z|check)?|admin|management"
    r"|mgmt|actuator|jmx|stats|status|probes?|readiness|liveness|debug|pprof)\b"
)
"""The words that Helm charts commonly use in the name of a port that is not meant for consumers."""
_WEB: Final = re.compile(r"(kubernetes\.io/)?(https?|http2|h2c|grpc|wss?)(-.*)?")
"""An ``appProtocol`` or a port name that denotes HTTP or gRPC, with an optional Istio suffix."""


def main_port_names(ports: Sequence[EndpointPort], wanted: str) -> list[str]:
    """Return the name of the port that consumers call, or its names if it has several.

    ``wanted`` is the ``port`` option of the registry URL, or "" if the URL has no such option.

    Raises:
        Invalid: No port is suitable, or several ports are equally suitable.
    """
    if not ports:
        raise Invalid("The Service has no port. Add a port to the Service.")

    names = ", ".join(sorted({port.name or "(unnamed)" for port in ports}))
    if wanted:
        # Match the name, or else the application protocol, or else take an unnamed port.
        ports = (
            [port for port in ports if port.name == wanted]
            or [port for port in ports if port.appProtocol == wanted]
            or [port for port in ports if not port.name]
        )
        if not ports:
            raise Invalid(
                f"None of the ports ({names}) has the name or appProtocol {wanted!r}. Rename a "
                "port, or change ?port= in the URL."
            )

    # Each rule narrows the choice, unless no port satisfies the rule.
    ports = [port for port in ports if not _AUXILIARY.search(port.name or "")] or ports
    ports = [port for port in ports if port.protocol in (None, "TCP")] or ports
    ports = [port for port in ports if port.name == "http"] or ports
    ports = [port for port in ports if _WEB.fullmatch(port.appProtocol or port.name or "")] or ports

    chosen = sorted({port.name or "" for port in ports})
    if len(chosen) > 1 and len({port.port for port in ports}) > 1:
        raise Invalid(
            f"The main port is ambiguous ({names}). Name one port 'http', or add ?port=NAME to "
            "the URL."
        )
    return chosen


def with_valid_names(ports: dict[str, int]) -> dict[str, int]:
    """Return the ports with names that Kubernetes accepts. A name that is already valid is kept."""
    labeled = {name: port for name, port in ports.items() if DNS_LABEL.fullmatch(name)}
    for name in sorted(ports.keys() - labeled.keys()):
        label = re.sub(r"[^a-z0-9]+", "-", name.lower())[:_LABEL_CHARS_MAX].strip("-")
        collides = labeled.get(label, ports[name]) != ports[name]
        if not label or collides:
            raise Invalid(
                f"The port name {name!r} cannot be converted to a unique DNS label, which "
                "Kubernetes requires. Rename the port."
            )
        labeled[label] = ports[name]
    return labeled
