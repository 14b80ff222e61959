"""Extend the load balancer with a policy or a source of instances of your own.

Pass a ``PolicyFunction`` wherever a client accepts the name of a policy. Use ``Pool`` to balance
calls over instances that do not come from a Waypost client.
"""

from collections.abc import Callable, Collection, Iterable
from typing import cast

from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome, outcome_of_grpc_code, outcome_of_status
from waypost._client.balance.policy import Endpoint, PolicyFunction
from waypost._client.balance.policy_names import validate_keyed
from waypost._client.balance.pool import ServicePool
from waypost.model import InstanceId, Record, ServiceName

__all__ = [
    "AffinityKey",
    "Endpoint",
    "Outcome",
    "PolicyFunction",
    "Pool",
    "outcome_of_grpc_code",
    "outcome_of_status",
]


class Pool:
    """A load balancer over the instances of one service, which performs no I/O.

    Pass the service's records to ``replace``. For each call, use ``pick`` and ``start``, followed
    by either ``finish`` or ``abandon``. The pool learns from the outcomes. It ejects instances
    that fail or are slow, and sends fewer calls to overloaded instances.

    If several threads share a pool, all methods except ``pick`` need a common lock. Do not share a
    pool across a fork, because the child would repeat the parent's picks and inherit its calls in
    flight.
    """

    def __init__(
        self,
        policy: PolicyName | PolicyFunction,
        *,
        random: Callable[[], float],
        clock: Callable[[], int],
        service: ServiceName = "this service",
        zone: str = "",
        panic: bool = False,
    ) -> None:
        """Create an empty pool.

        Args:
            policy: The load-balancing policy: "least_response_time", "affinity", "random",
                "round_robin", "weighted" or a ``PolicyFunction``.
            random: A function that returns a uniform random number in [0, 1).
            clock: A monotonic clock in nanoseconds, such as ``time.monotonic_ns``.
            service: The service name to use in error messages.
            zone: The zone to prefer, or "" for no preference.
            panic: If True, also pick critical instances when more than half of the instances are
                critical.

        Raises:
            Invalid: The policy is unknown.
        """
        self._pool = ServicePool(
            policy, random=random, clock=clock, service=service, zone=zone, panic=panic
        )

    def replace(self, records: Iterable[Record]) -> None:
        """Replace the instances of the pool, and keep the statistics of those that remain.

        Args:
            records: All records of the service, including unhealthy instances. The ids must be
                unique.
        """
        self._pool.replace(records)

    def pick(self, key: AffinityKey | None = None) -> Endpoint:
        """Pick the instance for a new call.

        Args:
            key: The affinity key. Calls with the same key go to the same instance.

        Returns:
            The chosen endpoint.

        Raises:
            NoInstance: No instance is available. The message explains why.
            Invalid: A key was passed, but the policy is not "affinity".
        """
        if key is None:
            return self._pool.pick_now()
        validate_keyed(self._pool.policy)
        return self._pool.pick(key)

    def pick_except(
        self, tried: Collection[InstanceId], key: AffinityKey | None = None
    ) -> Endpoint:
        """Pick an instance for a retry. Ejected instances are used only as a last resort.

        Args:
            tried: The ids of the instances that this call has already tried.
            key: The affinity key. The retry goes to the key's next instance.

        Returns:
            An endpoint that has not been tried.

        Raises:
            NoInstance: No untried instance is available.
            Invalid: A key was passed, but the policy is not "affinity".
        """
        if key is not None:
            validate_keyed(self._pool.policy)
        return self._pool.pick_except(tried, key)

    def start(self, endpoint: Endpoint) -> None:
        """Record the start of a call, which must later end with ``finish`` or ``abandon``.

        Args:
            endpoint: The endpoint that this pool picked for the call.
        """
        self._pool.start(cast("TrackedEndpoint", endpoint))

    def finish(self, endpoint: Endpoint, elapsed_ns: int, outcome: Outcome) -> None:
        """Record the outcome of a call.

        Args:
            endpoint: The endpoint that was passed to ``start``.
            elapsed_ns: The duration of the call, in nanoseconds.
            outcome: How the call ended, such as "success".
        """
        self._pool.finish(cast("TrackedEndpoint", endpoint), elapsed_ns, outcome)

    def abandon(self, endpoint: Endpoint, elapsed_ns: int = 0) -> None:
        """Record that the caller stopped waiting for a call.

        Abandoned calls count as a failure once they add up to much more than the average response
        time.

        Args:
            endpoint: The endpoint that was passed to ``start``.
            elapsed_ns: How long the caller waited, in nanoseconds. Pass 0 to end the call without
                penalizing the instance.
        """
        self._pool.abandon(cast("TrackedEndpoint", endpoint), elapsed_ns)
