"""Chooses the server to register if a program runs several, such as an API and an admin server.

Each worker process reports the addresses of its server, and the settings of its *hook*, which is
Waypost's code in that server. A hook is *in code* if the user has added it to the application.
This module runs in the *owner*, the process that registers the instance. The owner has settings of
its own, such as the options of ``waypost run``.

The server on the port that the user has chosen wins, then one with a hook in code, and then the one
that began to start first. ``ServerChoice._rank`` has the complete order.
"""

from typing import cast

from waypost._lifecycle.observed_worker import Worker, workers_at
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening, preferred
from waypost._protocol.instance_address import PLACEHOLDER_PORT


class ServerChoice:
    """Chooses among the servers of one program, and remembers the latest choice.

    Attributes:
        address: The address of the server that was chosen last, or None before the first choice.
    """

    def __init__(self, owner_settings: InstanceSettings, workers: list[Worker]) -> None:
        """``workers`` is the live list of all the program's workers, oldest first."""
        self._owner_settings = owner_settings
        self._workers = workers
        self.address: Listening | None = None

    def choose(self, serving: list[Worker], *, may_wait: bool) -> Listening | None:
        """Return the address of the best server among the workers that serve requests.

        If ``may_wait`` is true, return None while a better server is expected to appear.
        """
        best = min(serving, key=self._rank)
        if may_wait and self._expects_better(best, serving):
            return None

        self.address = preferred(best.state.addresses, self._chosen_port(best))
        return self.address

    def _rank(self, worker: Worker) -> tuple[bool, ...]:
        """Return a worker's drawbacks, the most serious one first. The lowest rank wins."""
        lacks_chosen_port = self._chosen_port(worker) not in worker.ports
        serves_no_port = PLACEHOLDER_PORT in worker.ports  # A Celery worker is an example.
        has_automatic_hook = not worker.state.is_in_code
        changes_address = self.address not in worker.state.addresses
        started_later = worker.ports.isdisjoint(self._first_ports())
        return lacks_chosen_port, serves_no_port, has_automatic_hook, changes_address, started_later

    def _expects_better(self, best: Worker, serving: list[Worker]) -> bool:
        """Return True if the right server is still starting, or its workers are being replaced."""
        is_chosen_by_user = best.state.is_in_code or self._chosen_port(best) in best.ports
        if is_chosen_by_user:
            return False

        if self.address is None:  # Wait for a server that began to start earlier.
            return bool(best.ports) and best.ports.isdisjoint(self._first_ports())
        return not workers_at(self.address, serving)  # Wait for the previous choice to return.

    def _chosen_port(self, worker: Worker) -> int | None:
        """Return the port that the user has set for the owner, or else for a worker's hook."""
        hooks_port = worker.state.settings.get("port")
        return cast("int | None", self._owner_settings.get("port", hooks_port))

    def _first_ports(self) -> set[int]:
        """Return the ports of the server that began to start first."""
        for worker in self._workers:
            if worker.ports:
                return worker.ports
        return set()
