"""A consumer's statistics about one instance.

An endpoint exists for as long as its instance is registered with the same incarnation. Its
statistics survive changes of health, weight and address, but not a takeover by a new process.

Endpoints are compared by identity. Only the pool that created an endpoint, and the code that holds
that pool, may modify it.
"""

from math import inf

from waypost._base.protocol.routing.weights import effective_weight
from waypost._client.balance.outliers import Ejection
from waypost._client.balance.overload import Overload
from waypost.model import Instance, InstanceId, Record


class TrackedEndpoint:
    """A registered instance, together with one consumer's statistics about it.

    Users see only the attributes of ``Endpoint``. Times are on the pool's clock unless noted
    otherwise. The attributes are grouped by the modules that maintain them.
    """

    __slots__ = (
        "__weakref__",
        "abandoned_wait_ns",
        "calls_left_to_avoid",
        "cost",
        "cost_unit",
        "ejection",
        "ended_s",
        "failed_at_ns",
        "id",
        "in_flight",
        "is_ejected",
        "is_withdrawn",
        "joined_ns",
        "keep_alive_s",
        "last_call_succeeded",
        "load_weight",
        "overload",
        "record",
        "sampled_at_ns",
        "seems_down",
        "share",
        "skip_recording_until_s",
        "used_ns",
        "why",
    )

    def __init__(self, record: Record) -> None:
        self.id: InstanceId = record.instance.id

        # The calls to the instance (``pool``).
        self.record = record
        self.in_flight = 0
        self.last_call_succeeded = True  # Refers to the latest recorded call, if there is one.
        self.skip_recording_until_s = 0.0  # Applies only to fast, successful calls.
        # After a recent failure, this many more calls go elsewhere if they cannot be retried.
        self.calls_left_to_avoid = 0
        self.ejection = Ejection()  # The evidence from failures and response times.
        self.overload = Overload()  # The evidence from rejected calls.

        # The estimate of the response time (``latency``).
        self.cost = 1.0  # A positive latency score, only comparable within the pool.
        self.cost_unit = 1.0  # The cost of an average instance when `cost` was last set.
        self.sampled_at_ns: int | None = None  # The latest sample, on `Latency`'s own clock.
        self.abandoned_wait_ns = 0  # The sum for abandoned calls not yet counted as a failure.
        self.failed_at_ns: int | None = None  # The first failure since the last response.
        # It has failed twice, or was found broken, since its last response.
        self.seems_down = False

        # The part of the traffic that the instance receives (``shares`` and ``pool``).
        self.share = 1.0  # The fraction of its normal traffic that it receives, from 0 to 1.
        self.why = ""  # The reason why the share is reduced, if it is.
        self.is_ejected = False  # The share is 0 because the instance is failing or slow.
        # The start of the current or upcoming slow start, if any.
        self.joined_ns: int | None = None
        self.load_weight = 1.0  # The registry derives it from load reports. 1 is normal.

        # The default policy (``least_response_time`` and ``working_set``).
        self.is_withdrawn = False  # It has left or is unhealthy, but its group may still list it.
        self.used_ns = -inf  # The end of the latest call that the policy has been told about.

        # The reuse of HTTP connections (``waypost._client.calls``).
        self.ended_s = 0.0  # The end of the latest HTTP response, including its body.
        self.keep_alive_s = 0.0  # How long the server is known to keep an idle connection open.

    @property
    def instance(self) -> Instance:
        return self.record.instance

    @property
    def weight(self) -> float:
        """The effective weight.

        A weight of 0 becomes 1. It marks a drained instance, which the pool does not pick.
        """
        return effective_weight(self.record) or 1

    @property
    def error_rate(self) -> float:
        """The recent fraction of the calls that failed or were rejected."""
        return self.ejection.failure_rate + self.overload.rate

    def ignore_next_sample(self) -> None:
        """Make ``Latency`` ignore the next response time, and start again from the average."""
        self.sampled_at_ns = None

    def __repr__(self) -> str:
        return f"Endpoint({self.id!r}, in_flight={self.in_flight})"
