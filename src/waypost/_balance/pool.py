"""The pool, which picks an instance of one service for each call.

The pool has three jobs:

1. ``replace`` takes the service's records, and selects the instances that may get calls.
2. ``pick`` chooses among them. If the service has a routing rule, it first chooses a version
   (``routing``), and the policy then chooses among that version's instances (``group``).
3. ``learn`` records how a call has ended, and ejects an instance that is failing or slow, which
   takes it out of use for some time (``outlier_detector``).

An *endpoint* is an instance together with this consumer's statistics about it. Its *share* is the
fraction of its normal traffic that it gets, which an ejection, overload or slow start reduces.
Shares change with time, but a pick without a key never reads the clock. They are therefore updated
by ``replace``, and when a call ends.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from math import ceil
from typing import NoReturn

from waypost._balance.affinity import AffinityKey, CallerKey, CallersInstance, digest_of
from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.explainer import explain_pick
from waypost._balance.explanation import Choice
from waypost._balance.group import Group
from waypost._balance.latency import SLOW_FACTOR, Latency
from waypost._balance.least_response_time import LeastResponseTime
from waypost._balance.outcome import Outcome
from waypost._balance.outlier_detector import OutlierDetector
from waypost._balance.policy import Rng
from waypost._balance.policy_names import name_of, validate_policy
from waypost._balance.postponement import POOL_SIZE_MIN, PostponementBudget
from waypost._balance.refusal import OUTDATED, why_none
from waypost._balance.routing import Routing
from waypost._balance.shares import NEVER, SLOW_START_NS
from waypost._protocol.calls.call_settings import DEFAULT_POLICY, PolicyName
from waypost._protocol.routing import offers
from waypost._protocol.routing.rules import RoutingRule
from waypost.errors import NoInstance
from waypost.model import InstanceId, Record, ServiceName, is_pickable, is_resolvable

WEIGHTS_LAST_NS = 30_000_000_000
"""How long load weights stay valid without an update from the registry.

The expiry prevents outdated weights from skewing traffic indefinitely.
"""
KNOWN_S = 0.03
"""The threshold for a fast call, which is also the sampling interval for fast calls.

After a fast, successful call, further fast calls to the same instance are not recorded for this
long. Such calls would barely change the latency estimates, and skipping them reduces the overhead
per call.
"""
_NEGLIGIBLE_ERROR_RATE = 0.001
"""The error rate from which every call is recorded, so that successes lower the rate again."""
_WEIGHT_FLOOR = 0.3
"""The minimum load weight after an instance with a higher weight has rejected a call.

The weights keep calls away from slow instances, but a slow response is better than a rejection. The
value was tuned with ``benchmarks/balancing``.
"""
_WEIGHT_FLOOR_NS = 5_000_000_000
"""How long ``_WEIGHT_FLOOR`` applies. One consumer among many sees only occasional rejections."""
_UPDATE_PAUSE_NS = 100_000
"""The minimum time between two updates of the shares for overload, per instance in the pool.

An update takes about a microsecond per instance, so a flood of rejections costs little CPU time.
"""
_SKIPS_PER_FAILURE = 8
"""The number of calls that ``safer_than`` steers away from an instance, per consecutive failure.

An idempotent call almost always tests the instance before the count runs out. Unlike a period of
time, a count protects a quiet consumer for long, and barely shifts the load of a busy one.
"""
_SKIPS_MAX = 32
"""The upper limit for that number of calls, however often the instance has failed."""


class ServicePool:
    """A load balancer over the instances of one service. ``waypost.balance.Pool`` shows its use.

    ``pick`` may run concurrently with ``replace``, and sees either the old or the new instances. If
    several threads share a pool, the methods that change it need a common lock.

    Attributes:
        endpoints: The pickable endpoints, sorted by id. An instance keeps the same endpoint
            while it is registered with the same incarnation.
        serving: The endpoints that a call can reach, including its retries.
        shared_versions: The versions that get first attempts, or no version if only one does.
        emptied_ns: The time at which the pool last lost its only usable instance. It is in the
            distant past if that has never happened.
        on_ejected: A callback that receives each endpoint when it is ejected.
        pick_now: The function behind ``pick``, for hot paths. Do not store it, because it is
            replaced whenever the pool changes.
    """

    pick_now: Callable[[], TrackedEndpoint]

    def __init__(
        self,
        policy: PolicyName | PolicyFunction,
        *,
        random: Rng,
        clock: Callable[[], int],
        service: ServiceName = "this service",
        zone: str = "",
        panic: bool = False,
    ) -> None:
        """Create an empty pool. ``waypost.balance.Pool`` describes the arguments."""
        validate_policy(policy)
        self._random = random
        self.service = service
        self.policy: PolicyName | PolicyFunction = policy
        self._allows_panic = panic
        """Whether to use critical instances anyway if more than half of all are critical."""

        self._routing = Routing(policy, zone, random)
        self._latency = Latency(clock)
        self._detector = OutlierDetector(self._routing, self._latency)
        self._postponements = PostponementBudget(zone)
        self.on_ejected: Callable[[TrackedEndpoint], None] = lambda _: None

        self._clock = clock
        self._first_call_ended_ns: int | None = None
        self._shares_updated_ns = 0
        self._shares_due_ns = NEVER
        """The time at which the shares need their next update."""
        self._weights_expire_ns = NEVER
        self._weight_floor_until_ns = -NEVER
        """The time until which ``weigh`` raises lower load weights to ``_WEIGHT_FLOOR``."""

        self._known: dict[InstanceId, TrackedEndpoint] = {}
        """The endpoints of all instances, including those that cannot be picked."""
        self.endpoints: tuple[TrackedEndpoint, ...] = ()
        self.serving: tuple[TrackedEndpoint, ...] = ()
        self.shared_versions = frozenset[str]()
        self.pick_now = self._refuse
        self.emptied_ns = -NEVER

        self._why_none = why_none(service, ())
        """The message of the error that a pick raises while the pool is empty."""
        self.may_be_outdated: Callable[[], bool] = lambda: False
        """Returns whether an outage of the registry may hide instances. Only errors use it."""

    @property
    def has_been_emptied(self) -> bool:
        """Whether the pool has ever lost its only usable instance."""
        return self.emptied_ns != -NEVER

    # Changes from the registry

    def set_policy(self, policy: PolicyName | PolicyFunction) -> None:
        """Set the policy, which takes effect with the next ``replace``."""
        if policy != self.policy:
            self.policy = policy
            self._detector.uses_affinity_keys = False
            self._detector.callers_instance = None
            self._routing.set_policy(policy)

    def replace(
        self,
        records: Iterable[Record],
        *,
        excluded: int = 0,
        rule: RoutingRule | None = None,
        can_report: bool = True,
        why_fewer: str = "",
    ) -> None:
        """Replace the instances of the pool, and keep the statistics of those that remain.

        Args:
            records: All records of the service, including unhealthy instances. The ids must be
                unique.
            excluded: The number of instances that the caller's filters left out of ``records``.
                It is only used to explain why the pool is empty.
            rule: The service's routing rule, which splits the calls between versions.
            can_report: Whether the rule's rollout learns the outcomes of this pool's calls.
            why_fewer: The reason why ``records`` lacks some instances, which then explains an
                empty pool.
        """
        records = sorted(records, key=lambda record: record.instance.id)
        self._track(records)
        self._renew_postponements(records)

        before = set(self.endpoints)
        expected = [endpoint for endpoint in self._known.values() if _should_serve(endpoint.record)]
        self.endpoints = self._usable_endpoints(records, expected, rule)

        now_ns = self._clock()
        self._begin_slow_start(set(self.endpoints) - before, now_ns)
        if not self.endpoints:
            self._why_none = why_fewer or why_none(self.service, records, excluded)
            if before:
                self.emptied_ns = now_ns

        self._routing.replace(self.endpoints, expected, rule, can_report=can_report)
        self._update_shares(now_ns)

    def _track(self, records: list[Record]) -> None:
        """Give each record an endpoint, and forget the endpoints of all other instances."""
        known = {record.instance.id: self._update_endpoint(record) for record in records}
        assert len(known) == len(records), "Instance ids must be unique within a pool."
        self._known = known
        for endpoint in known.values():
            if endpoint.is_withdrawn and is_resolvable(endpoint.record):
                endpoint.is_withdrawn = False

    def _update_endpoint(self, record: Record) -> TrackedEndpoint:
        """Store a record in its instance's endpoint, and return that endpoint.

        The endpoint is a new one if the instance is unknown, or if another process now has its id.
        """
        endpoint = self._known.get(record.instance.id)
        if endpoint is None:
            return TrackedEndpoint(record)

        old = endpoint.record
        is_other_process = old is not record and (
            old.instance.incarnation != record.instance.incarnation
            or old.instance.host != record.instance.host
            or old.site != record.site
        )
        if is_other_process:
            return TrackedEndpoint(record)

        endpoint.record = record
        return endpoint

    def _renew_postponements(self, records: list[Record]) -> None:
        # Only the default policy can stop picking an instance without a rebuild.
        is_large = len(records) >= POOL_SIZE_MIN
        if is_large and self.policy == DEFAULT_POLICY and not self._allows_panic:
            self._postponements.renew(records)
        else:
            self._postponements.disable()

    def _usable_endpoints(
        self, records: list[Record], expected: list[TrackedEndpoint], rule: RoutingRule | None
    ) -> tuple[TrackedEndpoint, ...]:
        """Return the endpoints that may get calls. ``expected`` includes the unhealthy ones."""
        critical = [endpoint for endpoint in expected if endpoint.record.health == "critical"]
        is_panic = self._allows_panic and 2 * len(critical) > len(expected)
        if is_panic:
            # Use the critical instances too, except those that are also suspect (out of contact
            # with the registry). Their address may belong to another program by now.
            gone = {endpoint for endpoint in critical if endpoint.record.suspect}
            return tuple(endpoint for endpoint in expected if endpoint not in gone)

        offered = offers.serving(records, rule)
        if rule is None:
            return tuple(self._known[record.instance.id] for record in offered)

        # A rule may leave healthy instances without first attempts, but retries can still use them.
        offered_ids = {record.instance.id for record in offered}
        return tuple(
            self._known[record.instance.id]
            for record in records
            if record.instance.id in offered_ids or is_pickable(record)
        )

    def _begin_slow_start(self, arrivals: set[TrackedEndpoint], now_ns: int) -> None:
        # Apply slow start only if this consumer has been making calls for a while. A new or idle
        # consumer cannot distinguish instances that just started from established instances.
        recent_ns = now_ns - SLOW_START_NS
        first_call_ns = self._first_call_ended_ns
        is_established = first_call_ns is not None and first_call_ns < recent_ns
        is_active = self._latency.last_contact_ns > recent_ns
        if is_established and is_active:
            for endpoint in arrivals:
                endpoint.joined_ns = max(now_ns, endpoint.ejection.returns_ns)

    def postpone(self, record: Record, *, is_gone: bool) -> bool:
        """Accept a change that barely affects the picks, so that one ``replace`` can apply many.

        An instance that leaves is never picked again, and ``find`` is current. An instance that
        arrives gets no calls until the next ``replace``, which also updates the attributes.

        Args:
            record: The instance's new record.
            is_gone: Whether the instance was removed.

        Returns:
            False if the change needs a ``replace`` now.
        """
        old = self._known.get(record.instance.id)
        involves_suspect = record.suspect or (old is not None and old.record.suspect)
        if not self._postponements.is_enabled or involves_suspect:
            return False

        will_be_pickable = not is_gone and is_pickable(record)
        if old is not None and is_pickable(old.record):
            if will_be_pickable:  # An instance that is in use has changed.
                return False
            is_postponed = self._postpone_departure(old)
        elif will_be_pickable:  # The instance arrives.
            is_postponed = self._postponements.try_spend(record)
        else:  # The instance gets no calls before or after the change.
            is_postponed = True
        if not is_postponed:
            return False

        if is_gone:
            self._known.pop(record.instance.id, None)
        else:
            self._known[record.instance.id] = self._update_endpoint(record)
        return True

    def _postpone_departure(self, endpoint: TrackedEndpoint) -> bool:
        """Stop picking an instance without a rebuild. Return False if that is not possible."""
        policy = self._routing.group_of(endpoint).policy
        assert isinstance(policy, LeastResponseTime)
        if not self._postponements.try_spend(endpoint.record):
            return False
        return policy.withdraw(endpoint)

    def weigh(self, weights: Mapping[InstanceId, float]) -> None:
        """Apply the load weights from the registry. They expire after 30 seconds.

        Args:
            weights: The weights by instance id. Instances that are not listed get a weight of 1.
        """
        now_ns = self._clock()
        lightest = _WEIGHT_FLOOR if now_ns < self._weight_floor_until_ns else 0.0
        self._weights_expire_ns = now_ns + WEIGHTS_LAST_NS if weights else NEVER
        self._shares_due_ns = min(self._shares_due_ns, self._weights_expire_ns)

        for endpoint in self._known.values():
            endpoint.load_weight = max(weights.get(endpoint.id, 1.0), lightest)
        for group in self._routing.groups_in_use:
            if group.preferred and isinstance(group.policy, LeastResponseTime):
                group.policy.weigh()

    def _update_shares(self, now_ns: int) -> None:
        """Update the shares and the attributes that depend on them, and plan the next update."""
        if now_ns >= self._weights_expire_ns:
            self.weigh({})  # Every weight returns to 1.

        routing = self._routing
        due_ns = routing.share_out(now_ns)
        preferred: list[TrackedEndpoint] = []
        for group in routing.groups_in_use:
            preferred += group.preferred
        self._latency.replace(tuple(preferred))

        self.pick_now = routing.pick or self._refuse
        self.serving = routing.serving
        versions = routing.called_versions()
        self.shared_versions = versions if len(versions) > 1 else frozenset[str]()

        self._shares_updated_ns = now_ns
        self._shares_due_ns = min(due_ns, self._weights_expire_ns)

    # Picks

    def pick(self, key: AffinityKey | None = None) -> TrackedEndpoint:
        """Pick the instance for a new call.

        Args:
            key: The affinity key. Calls with the same key go to the same instance.

        Returns:
            The chosen endpoint.

        Raises:
            NoInstance: No instance is available. The message explains why.
        """
        if isinstance(key, CallerKey) and (endpoint := self.callers_instance):
            return endpoint

        digest = _digest(key)
        if digest is None:
            return self.pick_now()

        endpoint = self._first_group(digest).pick(digest)
        self._detector.uses_affinity_keys = True
        if isinstance(key, CallerKey):
            self._detector.callers_instance = CallersInstance(endpoint)
        return endpoint

    @property
    def callers_instance(self) -> TrackedEndpoint | None:
        """The instance that a ``CallerKey`` has used, for as long as it may keep that instance."""
        own = self._detector.callers_instance
        return own.endpoint if own and self._routing.may_keep_affinity(own.endpoint) else None

    def pick_of(self, version: str, skipped: frozenset[InstanceId]) -> TrackedEndpoint | None:
        """Pick an instance of one of ``shared_versions``, unless all of them are ``skipped``."""
        if version not in self.shared_versions:
            return None

        routing = self._routing
        if routing.versions:  # Each version has its own group.
            group = routing.groups.get(version)
        else:  # All versions are in one group.
            group = routing.first(None)
            skipped |= self.ids_except(version)

        if group is None:
            return None
        if not skipped:
            return group.policy.pick()
        return group.pick_except(skipped, None, self._clock())

    def ids_except(self, version: str) -> frozenset[InstanceId]:
        """Return the ids of the serving instances that have another version."""
        return frozenset(other.id for other in self.serving if other.instance.version != version)

    def safer_than(self, picked: TrackedEndpoint) -> TrackedEndpoint:
        """Return a substitute for a picked instance that has failed recently.

        A call that cannot be retried uses this method if ``picked.skips`` is above 0, and each use
        lowers that count. The substitute comes from the same group, so that a split between
        versions holds and a rollout sees the failures. Without a working one, return ``picked``.
        """
        picked.skips = max(picked.skips - 1, 0)
        return self._routing.group_of(picked).pick_working() or picked

    def pick_except(
        self,
        tried: Collection[InstanceId],
        key: AffinityKey | None = None,
        *,
        avoided: frozenset[InstanceId] = frozenset(),
    ) -> TrackedEndpoint:
        """Pick an instance for a retry. Ejected instances are used only as a last resort.

        Args:
            tried: The ids of the instances that this call has already tried. If there are none, the
                version is chosen as for a new call.
            key: The affinity key. The retry goes to the key's next instance.
            avoided: The ids of instances to use only if no other instance is left. They do not
                affect the version of a new call.

        Returns:
            An endpoint that has not been tried.

        Raises:
            NoInstance: No untried instance is available.
        """
        digest = _digest(key)
        now_ns = self._clock()
        if tried and self.serving:
            tried_endpoints = filter(None, map(self.find, tried))  # Some may have left the pool.
            tiers = self._routing.for_retry(tried_endpoints, digest)
        else:
            tiers = [[self._first_group(digest)]]

        for groups in tiers:
            endpoint = None
            if avoided:
                endpoint = _pick_from(groups, avoided.union(tried), digest, now_ns)
            if endpoint is None:
                endpoint = _pick_from(groups, tried, digest, now_ns)
            if endpoint is not None:
                return endpoint

        raise NoInstance(
            f"This call has already tried all {len(self.serving)} available instances "
            f"of {self.service}. Report the last failure, or try again later."
        )

    def _first_group(self, digest: bytes | None) -> Group:
        group = self._routing.first(digest)
        if group is None:
            self._refuse()
        return group

    def _refuse(self) -> NoReturn:
        raise NoInstance(
            f"{OUTDATED} {self._why_none}" if self.may_be_outdated() else self._why_none
        )

    # Outcomes

    def start(self, endpoint: TrackedEndpoint) -> None:
        """Record the start of a call, which must later end with ``finish`` or ``abandon``."""
        endpoint.in_flight += 1

    def finish(self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome) -> None:
        """Record the outcome of a call."""
        self._end(endpoint, elapsed_ns, outcome)

    def abandon(self, endpoint: TrackedEndpoint, elapsed_ns: int = 0) -> None:
        """Record that the caller stopped waiting for a call. With 0 ns, no instance is blamed."""
        self._end(endpoint, elapsed_ns, None)

    def _end(self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None) -> None:
        endpoint.in_flight -= 1
        assert endpoint.in_flight >= 0, "Each call must be started once and ended once."
        self.learn(endpoint, elapsed_ns, outcome)

    def is_slow(self, elapsed_ns: float) -> bool:
        """Return True if a response usually arrives in much less than this time."""
        return elapsed_ns > SLOW_FACTOR * self._latency.usual_ns

    def note_overdue(self, endpoint: TrackedEndpoint, began_ns: int) -> None:
        """Count an open call as a failure if only other instances have responded since it began.

        Without this, a caller that has no timeout would never eject a hung instance.
        """
        elapsed_ns = self._clock() - began_ns
        if self._detector.seems_hung(endpoint, began_ns, elapsed_ns):
            self.learn(endpoint, elapsed_ns, None)

    def learn(self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None) -> None:
        """Record an outcome, or None for an abandoned call, without changing ``in_flight``.

        This runs for most calls, so the steps that every call takes are not separate methods.
        """
        latency = self._latency
        is_success = outcome == "success"
        if outcome is None:
            if not latency.observe(endpoint, elapsed_ns, None):
                return  # The caller gave up too early for the call to show anything.
        elif outcome in ("client_error", "overloaded"):
            latency.observe_unmeasured(endpoint)  # The instance has responded without doing work.
        else:
            latency.observe(endpoint, elapsed_ns, is_success)
        now_ns = latency.last_contact_ns  # Each branch above has just set this from the clock.

        if self._first_call_ended_ns is None:
            self._first_call_ended_ns = now_ns
        endpoint.is_unmeasured = not is_success  # Only a success measures the response time.
        policy = self._routing.group_of(endpoint).policy
        if isinstance(policy, LeastResponseTime):
            policy.note_call(endpoint, elapsed_ns, latency.usual_ns, now_ns)

        if is_success or outcome == "client_error":
            why_eject = self._detector.judge_response(endpoint, elapsed_ns, outcome, now_ns)
        else:
            why_eject = self._detector.judge_failure(endpoint, elapsed_ns, outcome, now_ns)
            self._note_failure(endpoint, outcome, now_ns)

        # ``skips`` makes the calls that cannot be retried use ``safer_than``. A failure before
        # sending leaves it unchanged, because any call can be retried after such a failure.
        if outcome != "failed_before_sending":
            consecutive_failures = ceil(endpoint.ejection.strikes) + endpoint.overload.rejections
            endpoint.skips = min(consecutive_failures * _SKIPS_PER_FAILURE, _SKIPS_MAX)

        # Until ``known_until_s``, callers do not pass fast successes to ``learn``. See ``KNOWN_S``.
        is_fast_success = is_success and elapsed_ns < KNOWN_S * 1e9
        if is_fast_success and endpoint.error_rate < _NEGLIGIBLE_ERROR_RATE:
            endpoint.known_until_s = now_ns / 1e9 + KNOWN_S
        else:
            endpoint.known_until_s = 0.0

        if endpoint.overload.until_ns > now_ns:  # An overloaded instance soon needs a lower share.
            earliest_ns = self._shares_updated_ns + len(self.endpoints) * _UPDATE_PAUSE_NS
            self._shares_due_ns = min(self._shares_due_ns, earliest_ns)

        if why_eject and endpoint.ejection.returns_ns <= now_ns:  # It is not ejected yet.
            self._eject(endpoint, why_eject, now_ns)
        elif endpoint.seems_down and self._detector.needs_ejected_peers(endpoint, now_ns):
            self._detector.cancel_ejections_of_peers(endpoint, now_ns)
            self._update_shares(now_ns)
        elif now_ns >= self._shares_due_ns:
            self._update_shares(now_ns)

    def _note_failure(
        self, endpoint: TrackedEndpoint, outcome: Outcome | None, now_ns: int
    ) -> None:
        """Apply the effects that a failed or rejected call has on the whole pool."""
        if outcome == "overloaded" and endpoint.load_weight > _WEIGHT_FLOOR:
            # The floor takes effect when the registry's next weights arrive in ``weigh``.
            self._weight_floor_until_ns = now_ns + _WEIGHT_FLOOR_NS

        has_given_up_on_rollout = self._routing.rollout.note_failure(endpoint, now_ns)
        if has_given_up_on_rollout:
            self._shares_due_ns = now_ns

    def _eject(self, endpoint: TrackedEndpoint, why: str, now_ns: int) -> None:
        returns_ns = endpoint.ejection.eject(why, now_ns, self._random())
        endpoint.joined_ns = returns_ns  # The instance returns with a slow start.
        self._update_shares(now_ns)
        self.on_ejected(endpoint)

    # Inspection

    def find(self, instance_id: InstanceId) -> TrackedEndpoint | None:
        """Look up an instance, whether or not it can be picked.

        Args:
            instance_id: The instance id.

        Returns:
            The endpoint, or None if the instance is not in the pool.
        """
        return self._known.get(instance_id)

    def explain(self, chosen: TrackedEndpoint | None) -> Choice:
        """Explain the most recent pick.

        Args:
            chosen: The endpoint that was picked, or None if the pick failed.

        Returns:
            The state of every instance, and the instances that the policy compared.
        """
        return explain_pick(
            chosen,
            usable=self.endpoints,
            known=list(self._known.values()),  # Copy it, as another thread may change the dict.
            policy_name=name_of(self.policy),
            routing=self._routing,
            latency=self._latency,
        )


def _pick_from(
    groups: list[Group], skipped: Collection[InstanceId], digest: bytes | None, now_ns: int
) -> TrackedEndpoint | None:
    """Pick from the first group that has an instance left. Ejected instances come last."""
    for group in groups:
        if endpoint := group.pick_except(skipped, digest, now_ns):
            return endpoint

    after_all_ejections_ns = NEVER
    for group in groups:
        if endpoint := group.pick_except(skipped, digest, after_all_ejections_ns):
            return endpoint
    return None


def _digest(key: AffinityKey | None) -> bytes | None:
    """Hash a key. An empty key counts as none, but the number 0 is a key."""
    if key or isinstance(key, int):
        return digest_of(key)
    return None


def _should_serve(record: Record) -> bool:
    """Return True if an instance is meant to get calls, whether or not it is healthy."""
    return record.health not in ("starting", "draining") and record.instance.weight != 0
