"""Picks an instance of one service for each call of a consumer.

``replace`` gets what the registry knows, and leaves out drained, unhealthy and suspect instances.
So ``pick`` only has to choose one.  Each call is reported with ``start``, and then with either
``finish`` or ``abandon``.  From these reports the pool ejects ``outliers``, and it looks at the
time only then: ``shares`` that depend on it change with the end of a call.

A pool belongs to one event loop or one thread.  In CPython with its global lock, ``pick`` may also
run in any thread while another one runs ``replace``; it sees the instances from before or after
that.  ``start``, ``finish`` and ``abandon`` read, change and write.  Several threads need a lock
around them and around ``replace``, or one pool each.  Do not share a pool across a fork: the child
would make the same picks as its parent, and count the parent's open calls as its own.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Literal, NoReturn

from waypost._protocol.host_port import join_host_port
from waypost.balance import outliers
from waypost.balance.endpoint import Endpoint
from waypost.balance.explanation import Candidate, Choice
from waypost.balance.latency import Latency
from waypost.balance.least_response_time import LeastResponseTime
from waypost.balance.policy import Policy, Rng
from waypost.balance.random import Random
from waypost.balance.refusal import why_none
from waypost.balance.round_robin import RoundRobin
from waypost.balance.shares import NEVER, SLOW_START_NS, assign_shares
from waypost.balance.weighted import Weighted
from waypost.errors import Invalid, NoInstance, did_you_mean
from waypost.model import InstanceId, Record, ServiceName, resolvable

PolicyName = Literal["least_response_time", "random", "round_robin", "weighted"]
POLICIES: Mapping[PolicyName, Callable[[Rng], Policy]] = {
    "least_response_time": LeastResponseTime,
    "random": Random,
    "round_robin": RoundRobin,
    "weighted": Weighted,
}
DEFAULT_POLICY: PolicyName = "least_response_time"

WEIGHTS_LAST_NS = 30_000_000_000
"""How long weights from the registry are used if no newer ones come."""
KNOWN_S = 0.03
"""For so long after a fast answer, another fast one teaches nothing, and need only be counted."""
SCANNED_MAX = 64
SAMPLE_SIZE = 16
"""How many instances a retry considers in a pool with more than ``SCANNED_MAX``."""


class Pool:
    """The instances of a service that a consumer knows.

    ``endpoints`` are in the order of their ids.  An instance has the same ``Endpoint`` for as long
    as it is registered with the same incarnation.
    """

    pick_now: Callable[[], Endpoint]
    """What ``pick`` calls.  It is replaced with each change, so it must not be kept."""

    def __init__(
        self,
        policy: PolicyName,
        *,
        random: Rng,
        clock: Callable[[], int],
        service: ServiceName = "this service",
        zone: str = "",
        panic: bool = False,
    ) -> None:
        """Start without any instance.

        ``clock`` is monotonic and counts nanoseconds; ``service`` is the name used in messages.
        Instances in ``zone`` are preferred.  With ``panic``, critical instances are used, too, once
        they are the majority.
        """
        validate_policy(policy)
        self._policy = POLICIES[policy](random)
        self._random = random
        self._service = service
        self._policy_name, self._zone, self._panics = policy, zone, panic
        self._clock = clock
        self._began_ns: int | None = None
        """When the first call ended."""
        self._due_ns = self._weights_end_ns = NEVER
        self._expected: list[Endpoint] = []
        self._preferred: tuple[Endpoint, ...] = ()
        self.on_ejected: Callable[[Endpoint], None] = lambda _: None
        self._latency = Latency(clock)
        self._known: dict[InstanceId, Endpoint] = {}
        self.endpoints: tuple[Endpoint, ...] = ()
        """The pickable ones."""
        self.pick_now = self._refuse
        self._why_none = why_none(service, ())

    def replace(self, records: Iterable[Record]) -> None:
        """Pick from these from now on: all instances that the registry knows."""
        records = sorted(records, key=lambda record: record.instance.id)
        known = {record.instance.id: self._endpoint_of(record) for record in records}
        assert len(known) == len(records), "two records of the same instance"
        self._known = known
        self._expected = [each for each in known.values() if _should_serve(each.record)]
        before = set(self.endpoints)
        self.endpoints = tuple(known[record.instance.id] for record in resolvable(records))
        critical = [each for each in self._expected if each.record.health == "critical"]
        if self._panics and 2 * len(critical) > len(self._expected):
            self.endpoints = tuple(self._expected)
        now_ns = self._clock()
        # To a consumer that has just begun, or that reports no calls, all instances are new.
        began_ns = NEVER if self._began_ns is None else self._began_ns
        if began_ns < now_ns - SLOW_START_NS < self._latency.last_contact_ns:
            for endpoint in set(self.endpoints) - before:
                endpoint.joined_ns = max(now_ns, endpoint.returns_ns)
        if not self.endpoints:
            self._why_none = why_none(self._service, records)
        self._share_out(now_ns)

    def weigh(self, weights: Mapping[InstanceId, float]) -> None:
        """Take the weights that the registry has made of the load; an instance without has 1."""
        self._weights_end_ns = self._clock() + WEIGHTS_LAST_NS if weights else NEVER
        self._due_ns = min(self._due_ns, self._weights_end_ns)
        for endpoint in self._known.values():
            endpoint.load_weight = weights.get(endpoint.id, 1.0)
        if self._preferred and isinstance(self._policy, LeastResponseTime):
            self._policy.replace(self._preferred)

    def _share_out(self, now_ns: int) -> None:
        if now_ns >= self._weights_end_ns:
            self.weigh({})
        due_ns = assign_shares(self.endpoints, self._expected, self._zone, now_ns)
        self._due_ns = min(due_ns, self._weights_end_ns)
        self._preferred = tuple(endpoint for endpoint in self.endpoints if endpoint.share)
        self._latency.replace(self._preferred)
        if self._preferred:
            self._policy.replace(self._preferred)
        self.pick_now = self._policy.pick if self._preferred else self._refuse

    def pick(self) -> Endpoint:
        """Pick the instance for a new call.  Raises ``NoInstance`` if there is none."""
        return self.pick_now()

    def pick_except(self, tried: Container[InstanceId]) -> Endpoint:
        """Pick another instance for a retry: an ejected one only if no other is left.

        Raises ``NoInstance`` if all have been tried.
        """
        now_ns = self._clock()
        not_ejected = (each for each in self.endpoints if each.returns_ns <= now_ns)
        for some in (self._some(), self._preferred, not_ejected, self.endpoints):
            if untried := [each for each in some if each.id not in tried]:
                return self._policy.choose(untried)
        if not self.endpoints:
            self._refuse()
        raise NoInstance(
            f"each of the {len(self.endpoints)} instances of {self._service} that may be picked "
            "has been tried in this call: report its last failure, or call again later"
        )

    def start(self, endpoint: Endpoint) -> None:
        """Count a call as open."""
        endpoint.in_flight += 1

    def finish(self, endpoint: Endpoint, elapsed_ns: int, ok: bool) -> None:
        """End a call, and learn how long it took and whether the instance failed."""
        self._end(endpoint, elapsed_ns, ok)

    def abandon(self, endpoint: Endpoint, elapsed_ns: int = 0) -> None:
        """End a call whose caller has given up after waiting in vain."""
        self._end(endpoint, elapsed_ns, None)

    def _end(self, endpoint: Endpoint, elapsed_ns: int, ok: bool | None) -> None:
        endpoint.in_flight -= 1
        assert endpoint.in_flight >= 0, "a call was finished twice, or never started"
        if not self._latency.observe(endpoint, elapsed_ns, ok):
            return
        now_ns, why = self._latency.last_contact_ns, ""
        is_sound = ok and elapsed_ns < KNOWN_S * 1e9 and endpoint.failure_rate < 0.001
        endpoint.known_until_s = now_ns / 1e9 + KNOWN_S if is_sound else 0.0
        if self._began_ns is None:
            self._began_ns = now_ns
        if not ok:
            outliers.note_failure(endpoint)
            why = outliers.why_failing(endpoint, self._peers())
        elif outliers.note_response(endpoint, elapsed_ns):
            why = outliers.why_slow(endpoint, self._peers())
        if why and endpoint.returns_ns <= now_ns:
            outliers.eject(endpoint, why, now_ns, self._random())
            self._share_out(now_ns)
            self.on_ejected(endpoint)
        elif endpoint.is_out and self._have_all_left_failed(now_ns):
            outliers.pardon(self.endpoints, now_ns)
            self._share_out(now_ns)
        elif now_ns >= self._due_ns:
            self._share_out(now_ns)

    def _have_all_left_failed(self, now_ns: int) -> bool:
        have_failed = all(each.is_out for each in self._preferred)
        return have_failed and any(each.returns_ns > now_ns for each in self.endpoints)

    def find(self, instance_id: InstanceId) -> Endpoint | None:
        """Return a registered instance, pickable or not."""
        return self._known.get(instance_id)

    def explain(self, chosen: Endpoint | None) -> Choice:
        """Say what the pick that has just been made was made of, or why it has found nothing."""
        pickable, unit = set(self.endpoints), self._latency.unit()

        def candidate(each: Endpoint) -> Candidate:
            share, why = (each.share, each.why) if each in pickable else (0.0, _unfit(each.record))
            address = join_host_port(each.instance.host, each.instance.port)
            slowness = each.cost / unit
            return Candidate(
                each.id, address, share, why, each.in_flight, slowness, each.load_weight
            )

        compared = self._policy.compared if isinstance(self._policy, LeastResponseTime) else ()
        if chosen not in compared:  # another thread has picked since
            compared = ()
        sampled, known = (
            map(candidate, dict.fromkeys(compared)),
            map(candidate, self._known.values()),
        )
        return Choice(
            self._policy_name,
            None if chosen is None else candidate(chosen),
            tuple(sampled),
            tuple(known),
            self._latency.usual_ns / 1e6,
        )

    def _peers(self) -> Sequence[Endpoint]:
        """Enough instances to tell what is usual, from all over the list."""
        return self.endpoints[:: len(self.endpoints) // SAMPLE_SIZE + 1]

    def _some(self) -> Sequence[Endpoint]:
        """Return enough endpoints to choose from for a retry: all, or a sample of many."""
        endpoints = self._preferred
        n = len(endpoints)
        if n <= SCANNED_MAX:
            return endpoints
        return [endpoints[int(self._random() * n)] for _ in range(SAMPLE_SIZE)]

    def _endpoint_of(self, record: Record) -> Endpoint:
        endpoint = self._known.get(record.instance.id)
        if endpoint is None:
            return Endpoint(record)
        known = endpoint.record
        if known is not record and (
            known.instance.incarnation != record.instance.incarnation or known.site != record.site
        ):
            return Endpoint(record)
        endpoint.record = record
        return endpoint

    def _refuse(self) -> NoReturn:
        raise NoInstance(self._why_none)


def validate_policy(policy: str) -> None:
    """Raise ``Invalid`` for a name that is none of ``POLICIES``."""
    if policy not in POLICIES:
        raise Invalid(
            f"policy: {policy!r} is not a load-balancing policy: use one of "
            + ", ".join(POLICIES)
            + did_you_mean(policy, POLICIES),
            field="policy",
        )


def _should_serve(record: Record) -> bool:
    return record.health not in ("starting", "draining") and record.instance.weight != 0


def _unfit(record: Record) -> str:
    """Why the registry keeps an instance from being picked."""
    what = "suspect" if record.suspect else record.health
    return ": ".join(
        filter(None, ("weight 0" if record.instance.weight == 0 else what, record.why))
    )
