"""Finds the requests in flight for which the stop of a server must wait.

There are two sources. Each worker process reports the requests that have reached its application.
The kernel's statistics of the server's sockets (see ``connections``) reveal the others: requests
that a busy server queues, and uploads that it buffers.
"""

from math import inf

from waypost._lifecycle.connections import FIRST_PAUSE_S, Connections
from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.observed_worker import Worker
from waypost._lifecycle.sockets import Listening


class WorkerRequests:
    """Combines the two sources during the stop of one server."""

    def __init__(self) -> None:
        self._sockets = Connections()

    def in_flight(self, listening: Listening, workers: list[Worker]) -> list[InFlight] | None:
        """Return the requests in flight, given the server's workers, which have just been polled.

        Return None if the requests are unknown, because there are no workers to ask and the system
        hides its sockets.
        """
        if not workers:
            return self._sockets.requests(listening)
        if all(worker.is_frozen for worker in workers):
            return []

        reported = _reported_requests(workers)
        quiet_s = _longest_client_silence_s(listening, workers, reported)
        # The workers report their streams, so the sockets need not guess which responses pause.
        unreported = self._sockets.requests(listening, quiet_s=quiet_s, pauses=False)
        return reported + (unreported or [])


def _reported_requests(workers: list[Worker]) -> list[InFlight]:
    requests: list[InFlight] = []
    for worker in workers:
        if worker.has_responded.is_set() and worker.requests is not None:
            requests += worker.requests
        elif not worker.is_frozen:
            # A worker that has not reported is busy, so it has a request of unknown age.
            requests.append(InFlight(age_s=inf))
    return requests


def _longest_client_silence_s(
    listening: Listening, workers: list[Worker], reported: list[InFlight]
) -> float:
    """Return how long a client may have been silent for its socket to count as a request."""
    # While a worker has not begun to respond to one request, others may be queued for any time.
    lacks_response = any(request.stream_s is None for request in reported)
    if lacks_response:
        return inf

    # Nothing is queued, so only an upload is left. Its client pauses no longer than a stream does.
    has_websockets = any(worker.has_websockets for worker in workers)
    if listening.protocol == "http" and not has_websockets:
        return FIRST_PAUSE_S

    return 0  # The messages of a WebSocket or of gRPC could be mistaken for an upload.
