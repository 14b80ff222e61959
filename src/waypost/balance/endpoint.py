"""An instance as one consumer sees it: its record, its open calls and its estimated speed.

``in_flight`` is the number of calls that have started and neither finished nor been abandoned.
``cost`` is positive.  An endpoint lives as long as its instance is registered with the same
incarnation.  It keeps what it has learned when the health, weight or address changes, but a new
process with the same id starts afresh.

Endpoints are compared by identity, and only the pool that created one and its owner change it.
"""

from waypost.model import Instance, InstanceId, Record


class Endpoint:
    """A registered instance, and what this consumer has learned about it."""

    __slots__ = (
        "cost",
        "ejected_ns",
        "failed_at_ns",
        "failure_rate",
        "failures",
        "id",
        "in_flight",
        "is_out",
        "is_slow",
        "joined_ns",
        "known_until_s",
        "last_ns",
        "load_weight",
        "log_sum",
        "record",
        "responses",
        "returns_ns",
        "sampled_at_ns",
        "share",
        "typical_ns",
        "waited_ns",
        "why",
        "why_ejected",
    )  # fmt: skip

    def __init__(self, record: Record) -> None:
        self.id: InstanceId = record.instance.id
        self.record = record
        self.in_flight = 0
        self.failed_at_ns: int | None = None
        """When it failed a call; None if it has answered one since."""
        self.is_out = False
        """Whether it has failed twice in a row."""
        self.waited_ns = 0
        """How long callers have waited in vain since it last answered or failed."""
        self.sampled_at_ns: int | None = None
        """When its latest call ended, in the time of ``Latency``; None if none has."""
        self.cost = 1.0
        """How slow it is, in the unit of ``Latency``: only to be compared with other costs."""
        self.share = 1.0
        """How much it gets of the calls that its policy would give it, from 0 to 1."""
        self.why = ""
        """Why that is not all."""
        self.load_weight = 1.0
        """What the registry has made of its load; 1 is usual."""
        self.joined_ns: int | None = None
        """When its slow start began, or will after an ejection; None once that is over."""
        self.known_until_s = 0.0
        """See ``pool.KNOWN_S``."""
        # The rest belongs to ``outliers``.
        self.failures = self.responses = self.last_ns = 0
        self.failure_rate = self.log_sum = self.typical_ns = 0.0
        self.is_slow = False
        self.ejected_ns = self.returns_ns = 0
        self.why_ejected = ""

    @property
    def instance(self) -> Instance:
        """The instance as its provider declares it: host, port, zone, tags and so on."""
        return self.record.instance

    def __repr__(self) -> str:
        return f"Endpoint({self.id!r}, in_flight={self.in_flight})"
