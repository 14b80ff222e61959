"""Logs when an instance's health check fails and recovers, which only the registry knows."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._client.registry import Registry
from waypost._client.settings.namespace import verbatim
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.health_checks import CheckState
from waypost._protocol.routing.readiness import ReadyRequest
from waypost.errors import WaypostError

log = SafeLogger("waypost.integrations")

_OUTPUT_CHARS_MAX: Final = 500
"""How much of a check's output to log. The output can be a whole page."""


async def log_checks(core: ClientCore, registration: Registration, interval_s: float) -> None:
    """Log each time that the instance's checks begin to fail or pass again, until canceled.

    This polls as often as the checks run, because a watch would send all of the service's changes.
    """
    is_failing = False
    while True:
        await asyncio.sleep(interval_s)
        instance = registration.instance
        service = verbatim(instance.service)
        name = f"{instance.service}/{instance.id}"

        with suppress(WaypostError):  # The client logs an outage itself.
            readiness = await core.readiness(ReadyRequest(service, instance=instance.id))
            state = readiness.state
            if is_failing and state in ("ready", "canary"):
                is_failing = False
                log.announce(f"The health checks of {name} pass again.")
            elif state == "unhealthy" and not is_failing:
                results = (await Registry(core).checks(service)).checks
                is_failing = _log_failures(results, instance.id, name)


def _log_failures(results: Iterable[CheckState], instance_id: str, name: str) -> bool:
    """Log the failed checks of one instance. Return True if there are any."""
    has_logged = False
    for result in results:
        # A check that has not run yet is critical too, but has no output.
        has_failed = result.status == "critical" and bool(result.output)
        if result.id == instance_id and has_failed:
            has_logged = True
            why = result.output[:_OUTPUT_CHARS_MAX]
            log.warning("The health check %r of %s fails: %s", result.check.id, name, why)
    return has_logged
