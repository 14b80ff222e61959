"""The pool, which picks an instance of one service for each call.

Shares change with time, but a pick without a key never reads the clock. They are therefore updated
by ``replace``, and when a call ends. ``replace`` is expensive in a large pool, so ``postpone`` can
defer small changes.

The pool has these sets of endpoints:

- ``_known`` has every registered instance, even one that is unhealthy or draining.
- ``endpoints`` has the known instances that may get calls, normally the healthy ones.
- Each group's ``preferred`` is the part of its instances that gets first attempts now.
- ``serving`` has every instance that a first attempt or a retry can reach under the routing rule.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from math import ceil
from typing import NoReturn

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.calls.call_settings import DEFAULT_POLICY, PolicyName
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.weights import is_lowered
from waypost._client.balance import membership
from waypost._client.balance.affinity import AffinityKey, CallerKey, CallersInstance, digest_of
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.explanation import Candidate, Choice
from waypost._client.balance.group import Group
from waypost._client.balance.latency import SLOW_FACTOR, Latency
from waypost._client.balance.least_response_time import LeastResponseTime
from waypost._client.balance.membership import POOL_SIZE_MIN, PostponementBudget
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.outlier_detector import OutlierDetector
from waypost._client.balance.policy import PolicyFunction, Rng
from waypost._client.balance.policy_names import name_of, validate_policy
from waypost._client.balance.refusal import OUTDATED, why_none, why_unfit
from waypost._client.balance.routing import Routing
from waypost._client.balance.shares import LONG_AGO, NEVER, SLOW_START_NS
from waypost.errors import NoInstance
from waypost.model import InstanceId, Record, ServiceName, is_pickable

# How long load weights stay valid without an update from the registry. The expiry prevents outdated
# weights from skewing traffic indefinitely.
WEIGHTS_LAST_NS = 30_000_000_000

FAST_CALL_S = 0.03  # The duration below which a call counts as fast.

# After a fast success, callers skip recording an instance's further fast successes for this long.
# They would barely change the latency estimates, and skipping them reduces the overhead per call.
_RECORDING_PAUSE_S = 0.03

# From this error rate, every call is recorded, so that successes lower the rate again.
_NEGLIGIBLE_ERROR_RATE = 0.001

# The minimum load weight after an instance with a higher weight has rejected a call. The weights
# keep calls away from slow instances, but a slow response is better than a rejection. The value was
# tuned with benchmarks/balancing.
_WEIGHT_FLOOR = 0.3

# How long `_WEIGHT_FLOOR` applies. One consumer among many sees only occasional rejections.
_WEIGHT_FLOOR_NS = 5_000_000_000

# The minimum time between two updates of the shares for overload, per instance in the pool. An
# update takes about a microsecond per instance, so a flood of rejections costs little CPU time.
_UPDATE_PAUSE_NS = 100_000

# `safer_than` steers this many calls away from an instance, per consecutive failure. An idempotent
# call almost always tests the instance before the count runs out. Unlike a period of time, a count
# protects a quiet consumer for long, and barely shifts the load of a busy one.
_CALLS_TO_AVOID_PER_FAILURE = 8

_CALLS_TO_AVOID_MAX = 32  # The most calls to steer away, however often the instance has failed.


class ServicePool:
    """A load balancer over the instances of one service. ``waypost.balance.Pool`` shows its use.

    ``pick`` may run concurrently with ``replace``, and sees either the old or the new instances. If
    several threads share a pool, the methods that change it need a common lock.

    Attributes:
        endpoints: The endpoints that may get calls, sorted by id.
        serving: The endpoints that a call can reach, including its retries.
        shared_versions: The versions between which the first attempts are divided. It is empty
            if all first attempts go to one version.
        old_version: The one of ``shared_versions`` that was there first, or None if that is empty.
        canary: The new version of the active rollout, or None if there is none.
        is_between_versions: Whether there are ``shared_versions`` or a ``canary``, for hot paths.
        emptied_ns: The time at which the pool last lost its only eligible instance. It is in the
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

        # Whether to use critical instances anyway if more than half of all are critical.
        self._allows_panic = panic

        self._routing = Routing(policy, zone, random)
        self._latency = Latency(clock)
        self._detector = OutlierDetector(self._routing, self._latency)
        self._postponements = PostponementBudget(zone)
        self.on_ejected: Callable[[TrackedEndpoint], None] = lambda _: None

        self._clock = clock
        self._first_call_ended_ns: int | None = None
        self._shares_updated_ns = 0
        self._shares_due_ns = NEVER
        self._weights_expire_ns = NEVER

        # The time until which `weigh` raises lower load weights to `_WEIGHT_FLOOR`.
        self._weight_floor_until_ns = LONG_AGO

        self._known: dict[InstanceId, TrackedEndpoint] = {}
        self.endpoints: tuple[TrackedEndpoint, ...] = ()
        self.serving: tuple[TrackedEndpoint, ...] = ()
        self.shared_versions = frozenset[str]()
        self.old_version: str | None = None
        self.canary: str | None = None
        self.is_between_versions = False
        self.pick_now = self._refuse
        self.emptied_ns = LONG_AGO

        self._why_none = why_none(service, ())  # The error message of a pick from an empty pool.
        # Returns whether an outage of the registry may hide instances. Only errors use it.
        self.may_be_outdated: Callable[[], bool] = lambda: False

    @property
    def has_been_emptied(self) -> bool:
        """Whether the pool has ever lost its only eligible instance."""
        return self.emptied_ns != LONG_AGO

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
        self._known = membership.track(self._known, records)
        self._renew_postponements(records)

        before = set(self.endpoints)
        expected = membership.expected_among(self._known)
        self.endpoints = membership.eligible_among(
            self._known, records, expected, rule, allows_panic=self._allows_panic
        )

        now_ns = self._clock()
        self._begin_slow_start(set(self.endpoints) - before, now_ns)
        if not self.endpoints:
            self._why_none = why_fewer or why_none(self.service, records, excluded)
            if before:
                self.emptied_ns = now_ns

        self._routing.replace(self.endpoints, expected, rule, can_report=can_report)
        self._update_shares(now_ns)

    def _renew_postponements(self, records: list[Record]) -> None:
        # Only the default policy can stop picking an instance without a rebuild.
        is_large = len(records) >= POOL_SIZE_MIN
        if is_large and self.policy == DEFAULT_POLICY and not self._allows_panic:
            self._postponements.renew(records)
        else:
            self._postponements.disable()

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

        An instance that leaves gets no further calls, and one that arrives gets none until the next
        ``replace``. The method ``find`` reflects the change at once, but attributes such as
        ``endpoints`` and ``serving`` do so only after that ``replace``.

        Return False if the change needs a ``replace`` now.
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
            self._known[record.instance.id] = membership.endpoint_for(self._known, record)
        return True

    def _postpone_departure(self, endpoint: TrackedEndpoint) -> bool:
        """Stop picking an instance without a rebuild. Return False if that is not possible."""
        policy = self._routing.group_of(endpoint).policy
        assert isinstance(policy, LeastResponseTime)
        if not self._postponements.try_spend(endpoint.record):
            return False
        return policy.withdraw(endpoint)

    def weigh(self, weights: Mapping[InstanceId, float]) -> None:
        """Apply the registry's load weights for ``WEIGHTS_LAST_NS``. Unlisted instances get 1."""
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
        due_ns = routing.publish(now_ns)
        preferred: list[TrackedEndpoint] = []
        for group in routing.groups_in_use:
            preferred += group.preferred
        self._latency.replace(tuple(preferred))

        self.pick_now = routing.pick or self._refuse
        self.serving = routing.serving
        versions = routing.called_versions()
        self.shared_versions = versions if len(versions) > 1 else frozenset[str]()
        self.old_version = routing.oldest_of(versions) if self.shared_versions else None
        self.canary = routing.canary
        self.is_between_versions = bool(self.shared_versions) or self.canary is not None

        self._shares_updated_ns = now_ns
        self._shares_due_ns = min(due_ns, self._weights_expire_ns)

    # Picks

    def pick(self, key: AffinityKey | None = None) -> TrackedEndpoint:
        """Pick the instance for a new call, or raise ``NoInstance`` with the reason.

        Calls with the same ``key`` go to the same instance. A ``CallerKey`` stands for the whole
        process, which keeps its instance even if new ones arrive.
        """
        if isinstance(key, CallerKey) and (endpoint := self.callers_instance):
            return endpoint

        digest = _digest(key)
        if digest is None:
            return self.pick_now()

        endpoint = self._first_group(digest).pick(digest)
        self._detector.uses_affinity_keys = True
        if isinstance(key, CallerKey):
            # The detector keeps the instance, because it ejects it by a rule of its own.
            self._detector.callers_instance = CallersInstance(endpoint)
        return endpoint

    @property
    def callers_instance(self) -> TrackedEndpoint | None:
        """The instance that the calls with a ``CallerKey`` use, or None if they need a new one."""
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

        A call that cannot be retried uses this method if ``picked.calls_left_to_avoid`` is above 0.
        Each use lowers that count. The substitute comes from the same group, so that a split
        between versions holds and a rollout sees the failures. If the group has no working
        instance, return ``picked``.
        """
        picked.calls_left_to_avoid = max(picked.calls_left_to_avoid - 1, 0)
        return self._routing.group_of(picked).pick_working() or picked

    def pick_except(
        self,
        tried: Collection[InstanceId],
        key: AffinityKey | None = None,
        *,
        avoided: frozenset[InstanceId] = frozenset(),
    ) -> TrackedEndpoint:
        """Pick an untried instance for a retry, or raise ``NoInstance`` if none is available.

        Ejected instances are used only as a last resort.

        Args:
            tried: The ids of the instances that this call has already tried. If there are none, the
                version is chosen as for a new call.
            key: The affinity key. The retry goes to the key's next instance.
            avoided: The ids of instances to use only if no other instance is left. They do not
                affect the version of a new call.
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
        is_success = outcome == "success"

        # Step 1: update the latency estimates.
        latency = self._latency
        if outcome is None:
            if not latency.observe(endpoint, elapsed_ns, None):
                return  # The caller gave up too early for the call to show anything.
        elif outcome in ("client_error", "overloaded"):
            latency.observe_unmeasured(endpoint)  # The instance has responded without doing work.
        else:
            latency.observe(endpoint, elapsed_ns, is_success)
        now_ns = latency.last_contact_ns  # ``latency`` has just read the clock, so reuse its time.

        # Step 2: let the default policy adapt the set of instances that it uses.
        if self._first_call_ended_ns is None:
            self._first_call_ended_ns = now_ns
        endpoint.last_call_succeeded = is_success
        policy = self._routing.group_of(endpoint).policy
        if isinstance(policy, LeastResponseTime):
            policy.note_call(endpoint, elapsed_ns, latency.usual_ns, now_ns)

        # Step 3: record the evidence for or against the instance.
        if is_success or outcome == "client_error":
            why_eject = self._detector.judge_response(endpoint, elapsed_ns, outcome, now_ns)
            endpoint.calls_left_to_avoid = 0
        else:
            why_eject = self._detector.judge_failure(endpoint, elapsed_ns, outcome, now_ns)
            self._note_failure(endpoint, outcome, now_ns)

        # Step 4: tell the callers whether they may skip this method for the next fast successes.
        is_fast_success = is_success and elapsed_ns < FAST_CALL_S * 1e9
        if is_fast_success and endpoint.error_rate < _NEGLIGIBLE_ERROR_RATE:
            endpoint.skip_recording_until_s = now_ns / 1e9 + _RECORDING_PAUSE_S
        else:
            endpoint.skip_recording_until_s = 0.0

        # Step 5: change the instances' shares if necessary.
        is_overloaded = endpoint.overload.until_ns > now_ns
        if is_overloaded:
            self._plan_early_update()
        if why_eject and endpoint.ejection.returns_ns <= now_ns:  # It is not ejected yet.
            self._eject(endpoint, why_eject, now_ns)
        elif endpoint.seems_down and self._detector.needs_ejected_peers(endpoint, now_ns):
            self._readmit_peers(endpoint, now_ns)
        elif now_ns >= self._shares_due_ns:
            self._update_shares(now_ns)

    def _note_failure(
        self, endpoint: TrackedEndpoint, outcome: Outcome | None, now_ns: int
    ) -> None:
        """Apply the effects that a failed or rejected call has, apart from an ejection."""
        if outcome == "overloaded" and endpoint.load_weight > _WEIGHT_FLOOR:
            # The floor takes effect when the registry's next weights arrive in ``weigh``.
            self._weight_floor_until_ns = now_ns + _WEIGHT_FLOOR_NS

        has_given_up_on_rollout = self._routing.rollout.note_failure(endpoint, now_ns)
        if has_given_up_on_rollout:
            self._shares_due_ns = now_ns

        # Steer the calls that cannot be retried away from the instance (see ``safer_than``). A
        # failure before sending needs no such protection, because any call can be retried after it.
        if outcome != "failed_before_sending":
            consecutive_failures = (
                ceil(endpoint.ejection.failure_streak) + endpoint.overload.rejections
            )
            calls_to_avoid = consecutive_failures * _CALLS_TO_AVOID_PER_FAILURE
            endpoint.calls_left_to_avoid = min(calls_to_avoid, _CALLS_TO_AVOID_MAX)

    def _plan_early_update(self) -> None:
        """Make the shares due as soon as ``_UPDATE_PAUSE_NS`` allows."""
        earliest_ns = self._shares_updated_ns + len(self.endpoints) * _UPDATE_PAUSE_NS
        self._shares_due_ns = min(self._shares_due_ns, earliest_ns)

    def _readmit_peers(self, endpoint: TrackedEndpoint, now_ns: int) -> None:
        """End the ejections of an instance's peers, because all instances in use are failing.

        An ejected instance may have recovered in the meantime, so it is now the better chance.
        """
        self._detector.cancel_ejections_of_peers(endpoint, now_ns)
        self._update_shares(now_ns)

    def _eject(self, endpoint: TrackedEndpoint, why: str, now_ns: int) -> None:
        returns_ns = endpoint.ejection.eject(why, now_ns, self._random())
        endpoint.joined_ns = returns_ns  # The instance returns with a slow start.
        self._update_shares(now_ns)
        self.on_ejected(endpoint)

    # Inspection

    def find(self, instance_id: InstanceId) -> TrackedEndpoint | None:
        """Return the endpoint of an instance, whether or not it can be picked."""
        return self._known.get(instance_id)

    def explain(self, chosen: TrackedEndpoint | None) -> Choice:
        """Describe every instance and the most recent pick. ``chosen`` is None if that failed."""
        routing = self._routing
        known = list(self._known.values())  # Copy it, as another thread may change the dict.
        in_use = {endpoint for endpoint in self.endpoints if not endpoint.is_withdrawn}
        average_cost = self._latency.unit()

        def describe(endpoint: TrackedEndpoint) -> Candidate:
            if endpoint in in_use:
                why_excluded = routing.why_unused(endpoint)
            else:
                why_excluded = why_unfit(endpoint.record)

            share = 0.0 if why_excluded else endpoint.share
            why = why_excluded or endpoint.why
            has_less = share and is_lowered(endpoint.record)
            if has_less and routing.group_of(endpoint).policy.uses_weights:
                share *= endpoint.weight / (endpoint.instance.weight or 1)
                why = why or "warning"
            return Candidate(
                id=endpoint.id,
                address=join_host_port(endpoint.instance.host, endpoint.instance.port),
                share=share,
                why=why,
                in_flight=endpoint.in_flight,
                slowness=endpoint.cost / average_cost,
                load_weight=endpoint.load_weight,
            )

        # A healthy instance that is not in use has arrived since the last rebuild, and is left out.
        listed = [
            endpoint for endpoint in known if endpoint in in_use or not is_pickable(endpoint.record)
        ]
        compared = _compared_with(chosen, routing)

        versions = routing.versions
        version_share = None
        if versions and chosen:
            version_share = versions.split.shares.get(chosen.instance.version, 0)

        return Choice(
            policy=name_of(self.policy),
            chosen=None if chosen is None else describe(chosen),
            compared=tuple(map(describe, compared)),
            candidates=tuple(map(describe, listed)),
            usual_ms=self._latency.usual_ns / 1e6,
            version_share=version_share,
        )


def _compared_with(chosen: TrackedEndpoint | None, routing: Routing) -> list[TrackedEndpoint]:
    """Return the distinct endpoints that the policy compared for a pick, if they are known."""
    policy = routing.group_of(chosen).policy if chosen else None
    if not isinstance(policy, LeastResponseTime):
        return []

    compared = policy.compared
    if chosen not in compared:  # Another thread's pick has overwritten the comparison.
        return []
    return list(dict.fromkeys(compared))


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
