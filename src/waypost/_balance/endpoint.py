"""A consumer's statistics about one instance.

An endpoint exists for as long as its instance is registered with the same incarnation. Its
statistics survive changes of health, weight and address, but not a takeover by a new process.

Endpoints are compared by identity. Only the pool that created an endpoint, and the owner of that
pool, may modify it.
"""

from math import inf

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
        share: The fraction of its normal traffic that the instance receives, from 0 to 1.
        key_share: The same fraction for calls with an affinity key, which ignore zones.
        why: The reason why the share is reduced, or "".
        load_weight: The weight that the registry derived from load reports, where 1 is normal.
        joined_ns: The start of the current or upcoming slow start, or None if there is none.
        used_ns: The end of the latest call that the working set has seen.
        ended_s: The end of the latest HTTP response, including its body.
        keep_alive_s: The idle time for which the server is known to keep a connection open.
        known_until_s: The time until which fast, successful calls need not be measured.
        strikes: The evidence from consecutive failures that the instance is broken.
        last_failure_ns: The time of the latest failure.
        failure_rate: The moving average of the fraction of calls that fail.
        lasting_failure_rate: The same average over a longer period.
        calls: The number of calls that the failure rates are based on.
        responses: The number of responses in the current latency sample.
        log_sum: The sum of the logarithms of the response times in the current sample.
        log_squares: The sum of the squares of those logarithms.
        last_ns: The latest response time.
        typical_ns: The geometric mean response time of the last complete sample.
        spread: The standard deviation of the logarithms in the last complete sample.
        is_slow: Whether the last complete sample was much slower than those of other instances.
        ejected_ns: The duration of the latest ejection, or 0.
        returns_ns: The time at which the latest ejection ends.
        why_ejected: The reason for the latest ejection.
        rejections: The number of consecutive calls that the instance rejected as overloaded.
        rejection_rate: The moving average of the fraction of calls that are rejected.
        overloaded_until_ns: The time until which the rejections can reduce the share.
        served_s: The time of the latest timely response.
        overdue_s: The time at which an attempt was last overdue.
        error_s: The time of the latest error or rejection.
        responses_owed: The number of responses that the instance needs to make up for that error.
    """

    __slots__ = (
        "calls",
        "cost",
        "ejected_ns",
        "ended_s",
        "error_s",
        "failed_at_ns",
        "failure_rate",
        "id",
        "in_flight",
        "is_out",
        "is_slow",
        "is_unmeasured",
        "is_withdrawn",
        "joined_ns",
        "keep_alive_s",
        "key_share",
        "known_until_s",
        "last_failure_ns",
        "last_ns",
        "lasting_failure_rate",
        "load_weight",
        "log_squares",
        "log_sum",
        "overdue_s",
        "overloaded_until_ns",
        "record",
        "rejection_rate",
        "rejections",
        "responses",
        "responses_owed",
        "returns_ns",
        "sampled_at_ns",
        "served_s",
        "share",
        "spread",
        "strikes",
        "typical_ns",
        "used_ns",
        "waited_ns",
        "why",
        "why_ejected",
    )  # fmt: skip

    def __init__(self, record: Record) -> None:
        self.id: InstanceId = record.instance.id
        self.record = record
        self.in_flight = 0
        self.failed_at_ns: int | None = None
        self.is_out = self.is_unmeasured = self.is_withdrawn = False
        self.waited_ns = 0
        self.sampled_at_ns: int | None = None
        self.cost = 1.0
        self.share = self.key_share = 1.0
        self.why = ""
        self.load_weight = 1.0
        self.joined_ns: int | None = None
        self.known_until_s = self.ended_s = self.keep_alive_s = 0.0
        self.used_ns = -inf
        # The ``overload`` module maintains these fields.
        self.rejections = self.overloaded_until_ns = 0
        self.rejection_rate = 0.0
        # The ``throttle`` module maintains these fields.
        self.served_s = self.overdue_s = self.error_s = -inf
        self.responses_owed = 0
        # The ``outliers`` module maintains the remaining fields.
        self.calls = self.last_failure_ns = self.responses = self.last_ns = 0
        self.strikes = self.failure_rate = self.lasting_failure_rate = 0.0
        self.log_sum = self.log_squares = self.typical_ns = self.spread = 0.0
        self.is_slow = False
        self.ejected_ns = self.returns_ns = 0
        self.why_ejected = ""

    @property
    def instance(self) -> Instance:
        """The instance as registered by its provider, including its host and port."""
        return self.record.instance

    @property
    def weight(self) -> float:
        """The registered weight of an instance that is not drained."""
        return self.record.instance.weight or 1

    def __repr__(self) -> str:
        return f"Endpoint({self.id!r}, in_flight={self.in_flight})"
