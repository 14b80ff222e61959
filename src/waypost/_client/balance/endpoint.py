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
        self.in_flight = 0  # The number of calls that have started but not ended.

        # Whether the latest recorded call was a success. It is True before the first call.
        self.last_call_succeeded = True

        # The time until which callers need not record fast, successful calls.
        self.skip_recording_until_s = 0.0

        # How many more calls go to another instance, because this one has failed recently. This
        # applies only to calls that cannot be retried.
        self.calls_left_to_avoid = 0

        # The evidence against the instance from failures and response times.
        self.ejection = Ejection()

        self.overload = Overload()  # The evidence against the instance from rejected calls.

        # The estimate of the response time (``latency``).

        # A positive latency score, which is only comparable with other costs in the same pool.
        self.cost = 1.0

        # The cost of an average instance at the time when `cost` was last set.
        self.cost_unit = 1.0

        # The time of the latest sample, or None. `Latency` has its own clock for this time.
        self.sampled_at_ns: int | None = None

        # The total duration of the abandoned calls that have not counted as a failure yet.
        self.abandoned_wait_ns = 0

        # The time of the first failure since the last response, or None.
        self.failed_at_ns: int | None = None

        # Whether the instance has failed twice, or was found broken, since its last response.
        self.seems_down = False

        # The part of the traffic that the instance receives (``shares`` and ``pool``).

        # The fraction of its normal traffic that the instance receives, from 0 to 1.
        self.share = 1.0

        self.why = ""  # The reason why the share is reduced, or "".
        self.is_ejected = False  # Whether the share is 0 because the instance is failing or slow.
        # The start of the current or upcoming slow start, if any.
        self.joined_ns: int | None = None

        # The weight that the registry derived from load reports, where 1 is normal.
        self.load_weight = 1.0

        # The default policy (``least_response_time`` and ``working_set``).

        # Whether the instance has left or become unhealthy, but its group may still list it.
        self.is_withdrawn = False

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
