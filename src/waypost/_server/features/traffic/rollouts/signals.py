"""The ways in which a new version can be worse than the old one."""

from typing import Final, Literal, get_args

Signal = Literal[
    "errors",
    "overdue",
    "no_route",
    "client_errors",
    "redirects",
    "latency",
    "tail",
    "wide_tail",
    "cold",
]
"""One kind of fault, for which a rollout collects evidence separately.

- ``errors``: more calls fail.
- ``overdue``: more calls hang.
- ``no_route``: more calls get a status such as 404, which suggests that a route was lost.
- ``client_errors``: many more calls get a client error of any kind.
- ``redirects``: most calls are redirected.
- ``latency``, ``tail`` and ``wide_tail``: the p90, the p99 or the p97 is higher.
- ``cold``: instances that have served few calls are slower than a cold start explains.
"""
SIGNALS: Final[tuple[Signal, ...]] = get_args(Signal)
