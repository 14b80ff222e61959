"""Decides how a call continues after an instance has refused its HTTP/2 stream.

A refusal guarantees that the instance has not acted on the request, so any request may be sent
again. A healthy server refuses streams too, for example when it retires an old connection.
"""

from waypost._balance.retries import UNSENT_KINDS, Return
from waypost._calls.failover import Step
from waypost._client.consumer.service import StartedCall
from waypost._protocol.reports.statuses import CONNECT
from waypost._proxy.errors import ProxyError
from waypost._proxy.forward import Attempt, Forwarder
from waypost._proxy.outbound.pools import ClientConnection
from waypost._proxy.outbound.proxy_call import ProxyCall


class RefusedStreams:
    """The refusals that one call has received.

    Attributes:
        caller_may_repeat: Whether the proxy has given up on a request that was too large to keep,
            and that no instance has acted on. The caller can safely send such a request again.
    """

    def __init__(self, forwarder: Forwarder) -> None:
        self._forwarder = forwarder
        self._was_refused = False
        self.caller_may_repeat = False

    def next_step(
        self,
        call: ProxyCall[Attempt],
        started: StartedCall,
        error: ProxyError,
        connection: ClientConnection,
    ) -> Step:
        """End the attempt ``started``, which was refused on ``connection``, and return a step."""
        error.outcome = "failed_before_sending"
        if not self._forwarder.is_replayable:
            return self._give_up(call, started, error, connection)
        if self._was_refused:
            return call.after_error(started, error)

        # The first refusal is not counted, and the call tries the same instance again.
        self._was_refused = True
        call.forget(started)
        call.limit_to_time_left()
        return started.endpoint

    def _give_up(
        self,
        call: ProxyCall[Attempt],
        started: StartedCall,
        error: ProxyError,
        connection: ClientConnection,
    ) -> Return:
        """End a refused call whose body was too large to keep. Only the caller can repeat it."""
        failures = call.failover.state.failures
        self.caller_may_repeat = all(failure.kind in UNSENT_KINDS for failure in failures)
        if connection.is_usable:  # The refusal counts as a failure to connect.
            call.end(started, error.outcome, CONNECT, call.name_of(error))
        else:  # The instance has only retired the connection, and the caller will try again.
            call.forget(started)
            call.counts_as_failed = False

        why = f"the request exceeds {self._forwarder.kept_bytes_max // 1024} KiB"
        error.add_note(f"Waypost made no further attempt, because {why}.")
        call.set_error(error)
        return Return(why)
