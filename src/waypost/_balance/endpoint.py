"""A consumer's statistics about one instance.

An endpoint exists for as long as its instance is registered with the same incarnation. Its
statistics survive changes of health, weight and address, but not a takeover by a new process.

Endpoints are compared by identity. Only the pool that created an endpoint, and the owner of that
pool, may modify it.
"""

from math import inf

from waypost._balance.outliers import Ejection
from waypost._balance.overload import Overload
from waypost.model import Instance, InstanceId, Record


class TrackedEndpoint:
    """A registered instance, together with one consumer's statistics about it.

    A ``ServicePool`` creates and updates endpoints. Users see only the attributes of ``Endpoint``.
    Times are on the pool's clock unless noted otherwise.

    Attributes:
        id: The instance id.
        record: The latest record from the registry.
        in_flight: The number of calls that have started but not ended.
        failed_at_ns: The time of the first failure since the last response, or None.
        is_out: Whether two consecutive calls have failed.
        is_unmeasured: Whether the latest call ended without a latency sample.
        is_withdrawn: Whether the instance is unusable, although its group may still list it.
        waited_ns: The total duration of abandoned calls since the last success or failure.
        sampled_at_ns: The end of the latest call, on the decay clock of ``Latency``, or None.
        cost: A positive latency score, which is only meaningful relative to other costs in the same
            pool.
        cost_unit: The cost of an average instance when ``cost`` was last set.
        share: The fraction of its normal traffic that the instance receives, from 0 to 1.
        is_ejected: Whether an ejection has set the share to 0.
        why: The reason why the share is reduced, or "".
        load_weight: The weight that the registry derived from load reports, where 1 is normal.
        joined_ns: The start of the current or upcoming slow start, or None if there is none.
        used_ns: The end of the latest call that the working set has seen.
        ended_s: The end of the latest HTTP response, including its body.
        keep_alive_s: The idle time for which the server is known to keep a connection open.
        known_until_s: The time until which fast, successful calls need not be measured.
        skips: How many more calls that cannot be repeated avoid the instance after a failure.
        ejection: The evidence from failures and response times.
        overload: The evidence from rejected calls.
    """

    __slots__ = (
        "__weakref__",
        "cost",
        "cost_unit",
        "ejection",
        "ended_s",
        "failed_at_ns",
        "id",
        "in_flight",
        "is_ejected",
        "is_out",
        "is_unmeasured",
        "is_withdrawn",
        "joined_ns",
        "keep_alive_s",
        "known_until_s",
        "load_weight",
        "overload",
        "record",
        "sampled_at_ns",
        "share",
        "skips",
        "used_ns",
        "waited_ns",
        "why",
    )

    def __init__(self, record: Record) -> None:
        self.id: InstanceId = record.instance.id
        self.record = record
        self.in_flight = 0

        self.failed_at_ns: int | None = None
        self.is_out = False
        self.is_unmeasured = False
        self.is_withdrawn = False
        self.is_ejected = False
        self.waited_ns = 0

        self.sampled_at_ns: int | None = None
        self.cost = 1.0
        self.cost_unit = 1.0

        self.share = 1.0
        self.why = ""
        self.load_weight = 1.0
        self.joined_ns: int | None = None

        self.known_until_s = 0.0
        self.ended_s = 0.0
        self.keep_alive_s = 0.0
        self.used_ns = -inf
        self.skips = 0

        self.ejection = Ejection()
        self.overload = Overload()

    @property
    def instance(self) -> Instance:
        """The instance as registered by its provider, including its host and port."""
        return self.record.instance

    @property
    def weight(self) -> float:
        """The registered weight of an instance that is not drained."""
        return self.record.instance.weight or 1

    @property
    def error_rate(self) -> float:
        """The recent fraction of the calls that failed or were rejected."""
        return self.ejection.failure_rate + self.overload.rate

    def __repr__(self) -> str:
        return f"Endpoint({self.id!r}, in_flight={self.in_flight})"
