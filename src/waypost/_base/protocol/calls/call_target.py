"""The header with which a call names the service that it is meant for.

An address can pass to another service before a consumer has learned of it. The server hooks then
reject the call with status 421 (RFC 9110, section 15.5.20) before the application sees it, so the
call can go to another instance whatever its method.

A target, such as ``orders@10.0.0.5:8000``, includes the instance's address, because a proxy may
forward the header to a server at another address. A rejection repeats the target, because an
application may return 421 for its own reasons, or pass on the response of another service.
"""

from functools import lru_cache
from typing import Final
from urllib.parse import quote

from waypost._base.net.host_port import join_host_port

# The request header with the target. If a request has several targets, the last one counts.
# Python's gRPC channels put the target in their user agent instead, after this name and a slash.
# The user agent belongs to the connection, while metadata would add 4% to the CPU time of every
# call.
TARGET_HEADER: Final = "waypost-service"

# The response header or gRPC trailer with which a hook repeats the target that it has rejected.
REJECTED_HEADER: Final = "waypost-rejected"

# The header that marks every HTTP health probe. A check can target the registry's own HTTP API,
# which must not give such a probe the permissions of a local client.
PROBE_HEADER: Final = "waypost-probe"

# The header with which the proxy marks a request that it counts as a part of a web page. A hook
# reports such a request in the same way, so that a rollout does not count it as a call.
PAGE_HEADER: Final = "waypost-page"

MISDIRECTED: Final = 421


@lru_cache(1_024)  # Every call needs a target. Several working sets fit.
def target_of(service: str, host: str, port: int) -> str:
    """Return the target of a call to a service at an address."""
    return f"{quote(service)}@{quote(join_host_port(host, port), ':[]')}"
