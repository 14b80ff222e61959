"""A user's own policy, which is a function that picks one of the endpoints that it is offered.

The function does not see traffic shares. Instead, an instance with a reduced share is offered for
only that fraction of the calls, so slow start, zones and overload apply to every function.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.policy import Rng
from waypost.errors import Invalid
from waypost.model import Instance, InstanceId


class Endpoint(Protocol):
    """An instance that can receive a call, as one consumer sees it.

    Do not assign to its attributes. They are the client's own state, and only type checkers reject
    an assignment, because a check at run time would slow down every call.
    """

    @property
    def id(self) -> InstanceId:
        """The instance id."""
        ...

    @property
    def instance(self) -> Instance:
        """The instance as its provider registered it, with its address, weight and metadata."""
        ...

    @property
    def in_flight(self) -> int:
        """The number of this consumer's calls to the instance that have not ended."""
        ...


PolicyFunction = Callable[[Sequence[Endpoint]], Endpoint]
"""A policy of your own, which receives one or more endpoints and returns one of them."""


class Custom:
    """A policy that calls a ``PolicyFunction``."""

    __slots__ = ("_endpoints", "_function", "_random")

    def __init__(self, function: PolicyFunction, random: Rng) -> None:
        self._function = function
        self._random = random
        self._endpoints: Sequence[TrackedEndpoint] = ()

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        self._endpoints = endpoints

    def pick(self) -> TrackedEndpoint:
        return self.pick_among(self._endpoints)

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        # Copy the shares, because another thread may update them.
        shares = [endpoint.share for endpoint in endpoints]
        largest = max(shares)

        # Offer each endpoint with the probability share / largest, so at least one is offered.
        offered = tuple(
            endpoint
            for endpoint, share in zip(endpoints, shares, strict=True)
            if share == largest or self._random() * largest < share
        )

        chosen = self._function(offered)
        for endpoint in offered:
            if endpoint is chosen:
                return endpoint

        raise Invalid(
            f"The policy function returned {chosen!r}, which is not one of the objects that it "
            "received in this call. Return one of those, not a copy or an endpoint from an earlier "
            "call.",
            field="policy",
        )
