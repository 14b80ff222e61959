"""Health checks of a program that only its inbound proxy can reach.

Registry nodes run the health checks, but they cannot pass the proxy's mutual TLS. A node never
presents a certificate in a check, because tenants choose the targets of checks.

Each check is therefore replaced with an HTTP check of a secret path on the proxy. When a node
requests that path, the proxy runs the original check against the program, and responds with only
the result. Intervals, thresholds and timeouts work as for any check.
"""

import secrets
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from waypost._apps.proxy.inbound.program import CHECKS_PATH, Probe
from waypost._base.os.terminal import warn
from waypost._client.lifecycle.ready_port import text_response
from waypost._client.probes.dialing import PlainDialer
from waypost._client.probes.pacer import ProbePacer
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._client.provider.check import Check, CheckDefinition, complete_checks
from waypost.model import Instance

_STATUS_LINES: Final = {
    "passing": "200 OK",
    "warning": "429 Too Many Requests",
    "critical": "503 Service Unavailable",
}
# The local probe waits this much longer, so that the node sees a timeout as a timeout.
_MARGIN_MS: Final = 1_000


class LocalChecks:
    """Replaces the checks whose targets are relative to the instance, such as "/health"."""

    def __init__(
        self, checks: Sequence[Check], program: Instance, is_stopping: Callable[[], bool]
    ) -> None:
        """Set up the local checks of a program.

        ``program`` is the instance with the address on which the program listens.
        """
        self._is_stopping = is_stopping
        self._prober = Probes(PlainDialer())
        self._pacer = ProbePacer()
        self._statuses = dict[str, str]()
        self.for_nodes = list[Check]()  # The checks to register.
        self.probes = dict[bytes, Probe]()  # The probe for each secret path.

        for check, local in zip(checks, complete_checks(checks, program), strict=True):
            if _has_own_host(check):
                self.for_nodes.append(replace(check, id=local.id))
            else:
                self._relay(check, local)

    def _relay(self, check: Check, local: CheckDefinition) -> None:
        """Add a secret path that runs ``local``, and a check of that path for the nodes."""
        path = CHECKS_PATH + secrets.token_urlsafe(12)
        with_margin = replace(local, timeout_ms=local.probe_timeout_ms + _MARGIN_MS)
        self.probes[path.encode()] = partial(self._probe, with_margin)

        relayed = Check(
            http=path,
            id=local.id,
            interval=check.interval,
            timeout=check.timeout,
            up_after=check.up_after,
            down_after=check.down_after,
            deregister_after=check.deregister_after,
        )
        self.for_nodes.append(relayed)

    async def _probe(self, check: CheckDefinition) -> bytes:
        """Probe the program, and return the HTTP response for the node.

        If the check is critical because the program has not answered, the response is empty.
        """
        await self._pacer.wait_for_turn(check)
        result = await self._prober.probe(check)

        has_changed = result.status != self._statuses.get(check.id, "passing")
        # A probe can still be in flight when the program gets its stop signal.
        if has_changed and not self._is_stopping():
            details = "" if result.status == "passing" else f" {result.output[:500]}"
            warn(f"The check {check.id!r} is {result.status}.{details}")
        self._statuses[check.id] = result.status

        if result.status == "critical" and not result.is_answered:
            return b""
        return _http_response(result)


def _has_own_host(check: Check) -> bool:
    """Return True if the check's target is not relative to the instance."""
    target = check.http or check.tcp or check.grpc
    return isinstance(target, str) and not target.startswith(("/", ":"))


def _http_response(result: ProbeResult) -> bytes:
    # The response is not encrypted, so it must not quote the program's response.
    text = result.output
    if result.http_status:
        text = f"The program responded with {result.http_status}. {result.advice}".rstrip()
    return text_response(_STATUS_LINES[result.status], text)
