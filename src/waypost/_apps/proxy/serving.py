"""Runs the outbound proxy with the options of ``waypost proxy`` or ``waypost run --upstream``.

``waypost run`` uses this module before it starts the program, so the heavy imports are lazy.
"""

import os
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from waypost._apps.proxy.outbound.upstreams import Upstream
from waypost._client.settings.variables import ACCESS_LOG_VARIABLE, NAMESPACE_VARIABLE, NO_NAMESPACE
lazy from waypost._apps.proxy.server import Proxy
lazy from waypost._client.calls import access_log
lazy from waypost._client.calls.balancer import Balancer
lazy from waypost._client.calls.router import close_shared_clients


def access_log_variables(options: Mapping[str, Any], *, is_json: bool) -> dict[str, str]:
    """Return the variables with which a process writes the access log, if it is wanted."""
    form = "json" if is_json else "text"
    return {ACCESS_LOG_VARIABLE: form} if options.get("access_log") else {}


def announcement(upstream: Upstream) -> str:
    unit = "request" if upstream.is_http else "connection"
    exception = ", or per call for gRPC" if upstream.detects_http2 else ""
    return f"Forwarding {upstream.address} to {upstream.host}, balanced per {unit}{exception}."


@contextmanager
def serving(
    upstreams: Sequence[Upstream], name: str, options: Mapping[str, Any]
) -> Generator[Proxy]:
    """Run the proxy with the options of the current command, as the caller ``name``."""
    # The proxy's client reads these variables, like that of a Python program.
    os.environ["WAYPOST_SERVICE"] = name
    if options["namespace"] is not None:
        os.environ[NAMESPACE_VARIABLE] = options["namespace"] or NO_NAMESPACE

    balancer = Balancer(options["server"], near=options.get("zone") or None)
    allowed_hosts = options.get("allow_host", ())
    try:
        with Proxy(upstreams, balancer, allowed_hosts, options.get("upstream_ca")) as server:
            yield server
    finally:
        # Send the last traffic report now, because a signal may end this process next.
        close_shared_clients()
        access_log.flush()
