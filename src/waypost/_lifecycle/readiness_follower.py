"""Follows the registry's verdict on a new instance until that instance is ready.

An instance becomes ready when the registry reports that it is healthy and that its version is
accepted. Polling then stops, because a later verdict or an outage of the registry must not take
running servers out of a load balancer. That includes a refused token, because a login can expire
during an outage, and a registry that has lost its data refuses every token.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._client.readiness import follow_readiness
from waypost._client.settings.namespace import verbatim
from waypost._lifecycle.server import Events, Server
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import start_task
from waypost._protocol.routing.readiness import ReadyRequest, ReadyState

log = SafeLogger("waypost.integrations")


class ReadinessFollower:
    """Keeps the verdict on one server's instance up to date, in a background task.

    Attributes:
        verdict: The registry's latest response about the readiness of the instance.
    """

    def __init__(self, server: Server, events: Events, is_stopping: Callable[[], bool]) -> None:
        self._server = server
        self._events = events
        self._is_stopping = is_stopping
        self._task: asyncio.Task[None] | None = None
        self.verdict: ReadyState = "unregistered"

    def follow(self, core: ClientCore, registration: Registration) -> None:
        """Start the task, unless it has been started since the last ``stop``."""
        if self._task is None:
            self._task = start_task("readiness", partial(self._run, core, registration))

    def stop(self) -> None:
        """Cancel the task, and keep the verdict."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def reset(self) -> None:
        """Cancel the task, and forget the verdict, because the instance needs a new one."""
        self.stop()
        self.verdict = "unregistered"

    async def _run(self, core: ClientCore, registration: Registration) -> None:
        """Update ``verdict`` until it is "ready", and then wait for the end of the registration."""
        while self.verdict != "ready":
            instance = registration.instance
            request = ReadyRequest(verbatim(instance.service), instance.version, instance.id)
            async for status, error in follow_readiness(core, request):
                state = status.state
                if registration.instance.id != instance.id:
                    break  # The instance has got another id, so start again with that one.

                # Log each new reason, because Kubernetes does not show the body of a failed probe.
                # "unhealthy" is left out, because every check fails until it first passes.
                is_new_reason = state not in (self.verdict, "ready", "unhealthy")
                if is_new_reason and not self._is_stopping():
                    log.announce(f"{instance.service} is not ready. {error or status.why}")
                self.verdict = state
                self._events.updated()

        # The registry may end the registration, for example if another instance supersedes it.
        # Wake the lifecycle then, so that it reports the error without waiting for its next update.
        await registration.ended()
        self._server.changed.set()
