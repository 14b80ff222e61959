"""The pool, which picks an instance of one service for each call.

``replace`` filters out drained, unhealthy and unused suspect instances ahead of time, so ``pick``
only has to choose. A pick without a key never reads the clock. Time-dependent state, such as
ejections and slow start, is updated when a call ends.

If the service has a routing rule, a pick first chooses the version (``routing``), and the policy
then chooses within that version's group of instances (``group``).

This module uses these terms:

- An endpoint is an instance together with this consumer's statistics about it.
- A share is the fraction of its normal traffic that an instance gets. Ejections, overload and slow
  start reduce it, and ``_share_out`` computes it again.
- An ejection takes a failing or slow instance out of use for some time.
- The rivals of an instance are the instances with which its failures are compared.
- In a panic, more than half of the instances are critical, and the pool uses them anyway.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import product
from math import ceil
from typing import NoReturn

from waypost._balance import outliers
from waypost._balance.affinity import AffinityKey, CallerKey, CallersInstance, digest_of
from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.explanation import Candidate, Choice
from waypost._balance.group import Group, sample_of
from waypost._balance.latency import SLOW_FACTOR, SLOWEST, Latency
from waypost._balance.least_response_time import LeastResponseTime
from waypost._balance.outcome import Outcome
from waypost._balance.policy import Rng
from waypost._balance.policy_names import name_of, validate_policy
from waypost._balance.refusal import OUTDATED, why_none, why_unfit
from waypost._balance.routing import Routing
from waypost._balance.shares import NEVER, SLOW_START_NS
from waypost._net.host_port import join_host_port
from waypost._protocol.calls.call_settings import DEFAULT_POLICY, PolicyName
from waypost._protocol.routing.offers import serving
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
_SOUND_RATE = 0.001
"""The error rate from which every call is recorded, so that successes lower the rate again."""
_SPILL_WEIGHT = 0.3
"""The minimum load weight after an instance with a higher weight has rejected a call.

The weights keep calls away from slow instances, but a slow response is better than a rejection. The
value was tuned with ``benchmarks/balancing``.
"""
_SPILL_NS = 5_000_000_000
"""How long ``_SPILL_WEIGHT`` applies. One consumer among many sees only occasional rejections."""
_SHARING_PAUSE_NS = 100_000
"""The minimum time between two updates of the shares for overload, per instance in the pool.

An update takes about a microsecond per instance, so a flood of rejections costs little CPU time.
"""
_POSTPONES_FROM = 100
"""The smallest pool that postpones changes. Below it, a rebuild costs less than an event."""
_PEERS_PER_CHANGE = 8
"""How many similar instances a pool needs for each instance whose arrival or removal it postpones.

A zone that loses an eighth of its instances still keeps all of its calls.
"""
_SKIPS_PER_FAILURE = 8
_SKIPS_MAX = 32
"""How often ``safer_than`` avoids an instance for each consecutive failure, and at most.

An idempotent call almost always tests the instance before the count runs out. Unlike a period of
time, a count protects a quiet consumer for long, and barely shifts the load of a busy one.
"""


class ServicePool:
    """A load balancer over the instances of one service. ``waypost.balance.Pool`` shows its use.

    ``pick`` may run concurrently with ``replace``, and sees either the old or the new instances. If
    several threads share a pool, the methods that change it need a common lock.

    Attributes:
        endpoints: The pickable endpoints, sorted by id. An instance keeps the same endpoint
            while it is registered with the same incarnation.
        serving: The endpoints that a call can reach, including its retries.
        shared_versions: The versions that get first attempts, or no version if only one does.
        emptied_ns: The time at which the pool last lost its only usable instance.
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
        self._panics = panic
        self._zone = zone

        self._peers = Counter[tuple[str, str, bool]]()
        """The number of healthy instances of each ``_kind_of``, which limits ``postpone``.

        Each postponed change subtracts ``_PEERS_PER_CHANGE``, and ``replace`` counts again. The
        counter is empty if the pool postpones nothing.
        """

        self._clock = clock
        self._began_ns: int | None = None
        """The time at which the first call ended."""
        self._served_ns = -NEVER
        """The time of the latest success or client error on any instance."""
        self._spills_until_ns = -NEVER
        """The time until which no load weight is lower than ``_SPILL_WEIGHT``."""
        self._shared_ns = 0
        """The time at which the shares were last updated."""
        self._due_ns = NEVER
        """The time at which the shares need their next update."""
        self._weights_end_ns = NEVER
        """The time at which the load weights expire."""

        self._routing = Routing(policy, zone, random)
        self.on_ejected: Callable[[TrackedEndpoint], None] = lambda _: None
        self._latency = Latency(clock)

        self._known: dict[InstanceId, TrackedEndpoint] = {}
        """The endpoints of all instances, including those that cannot be picked."""
        self.endpoints: tuple[TrackedEndpoint, ...] = ()
        self.serving: tuple[TrackedEndpoint, ...] = ()
        self.shared_versions = frozenset[str]()
        self.pick_now = self._refuse
        self.emptied_ns = -NEVER

        self._has_keys = False
        """Whether a pick has had an affinity key since the policy was set."""
        self._callers_instance: CallersInstance | None = None
        """The instance that the calls with a ``CallerKey`` stay on, and its recent failures."""
        self._why_none = why_none(service, ())
        """The message of the error that a pick raises while the pool is empty."""
        self.may_be_outdated: Callable[[], bool] = lambda: False
        """Returns whether an outage of the registry may hide instances. Only errors use it."""

    def set_policy(self, policy: PolicyName | PolicyFunction) -> None:
        """Set the policy, which takes effect with the next ``replace``."""
        if policy != self.policy:
            self.policy = policy
            self._has_keys = False
            self._callers_instance = None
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
        self._share_out(now_ns)

    def _track(self, records: list[Record]) -> None:
        """Give each record an endpoint, and forget the endpoints of all other instances."""
        known = {record.instance.id: self._update_endpoint(record) for record in records}
        assert len(known) == len(records), "Instance ids must be unique within a pool."
        self._known = known
        for endpoint in known.values():
            if endpoint.is_withdrawn and is_resolvable(endpoint.record):
                endpoint.is_withdrawn = False

        self._peers.clear()
        is_large = len(records) >= _POSTPONES_FROM
        if is_large and self.policy == DEFAULT_POLICY and not self._panics:
            self._peers.update(self._kind_of(record) for record in records if is_pickable(record))

    def _usable_endpoints(
        self, records: list[Record], expected: list[TrackedEndpoint], rule: RoutingRule | None
    ) -> tuple[TrackedEndpoint, ...]:
        """Return the endpoints that may get calls, which in a panic include critical ones."""
        critical = [endpoint for endpoint in expected if endpoint.record.health == "critical"]
        if self._panics and 2 * len(critical) > len(expected):
            # The address of a suspect that has failed may belong to another program.
            gone = {endpoint for endpoint in critical if endpoint.record.suspect}
            return tuple(endpoint for endpoint in expected if endpoint not in gone)

        usable = serving(records, rule)
        if rule is not None:  # A retry can reach the healthy spares.
            ids = {record.instance.id for record in usable}
            usable = [
                record for record in records if record.instance.id in ids or is_pickable(record)
            ]
        return tuple(self._known[record.instance.id] for record in usable)

    def _begin_slow_start(self, arrivals: set[TrackedEndpoint], now_ns: int) -> None:
        # Apply slow start only if this consumer has been making calls for a while. A new or idle
        # consumer cannot distinguish instances that just started from established instances.
        recent_ns = now_ns - SLOW_START_NS
        is_established = self._began_ns is not None and self._began_ns < recent_ns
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
        if not self._peers or involves_suspect:
            return False

        arrives = not is_gone and is_pickable(record)
        if old and is_pickable(old.record):  # The instance changes or leaves.
            policy = self._routing.group_of(old).policy
            assert isinstance(policy, LeastResponseTime)
            if arrives or not self._take_peers(old.record):
                return False
            # The policy must stop picking the instance now, although its group still lists it.
            if not policy.withdraw(old):
                return False
        elif arrives and not self._take_peers(record):
            return False

        if is_gone:
            self._known.pop(record.instance.id, None)
        else:
            self._known[record.instance.id] = self._update_endpoint(record)
        return True

    def _kind_of(self, record: Record) -> tuple[str, str, bool]:
        """Return the properties that instances must share to stand in for each other."""
        is_in_own_zone = record.instance.zone == self._zone
        return record.site, record.instance.version, is_in_own_zone

    def _take_peers(self, record: Record) -> bool:
        """Use up the peers for one postponed change. Return False if too few were left."""
        kind = self._kind_of(record)
        self._peers[kind] -= _PEERS_PER_CHANGE
        return self._peers[kind] >= 0

    def weigh(self, weights: Mapping[InstanceId, float]) -> None:
        """Apply the load weights from the registry. They expire after 30 seconds.

        Args:
            weights: The weights by instance id. Instances that are not listed get a weight of 1.
        """
        now_ns = self._clock()
        lightest = _SPILL_WEIGHT if now_ns < self._spills_until_ns else 0.0
        self._weights_end_ns = now_ns + WEIGHTS_LAST_NS if weights else NEVER
        self._due_ns = min(self._due_ns, self._weights_end_ns)

        for endpoint in self._known.values():
            endpoint.load_weight = max(weights.get(endpoint.id, 1.0), lightest)
        for group in self._routing.groups_in_use:
            if group.preferred and isinstance(group.policy, LeastResponseTime):
                group.policy.weigh()

    def _share_out(self, now_ns: int) -> None:
        """Update the shares and the attributes that depend on them, and set ``_due_ns``."""
        if now_ns >= self._weights_end_ns:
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

        self._shared_ns = now_ns
        self._due_ns = min(due_ns, self._weights_end_ns)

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
        self._has_keys = True
        if isinstance(key, CallerKey):
            self._callers_instance = CallersInstance(endpoint)
        return endpoint

    @property
    def callers_instance(self) -> TrackedEndpoint | None:
        """The instance that a ``CallerKey`` has used, for as long as it may keep that instance."""
        own = self._callers_instance
        return own.endpoint if own and self._routing.accepts_keys(own.endpoint) else None

    def pick_of(self, version: str, skipped: frozenset[InstanceId]) -> TrackedEndpoint | None:
        """Pick an instance of one of ``shared_versions``, unless all of them are ``skipped``."""
        if version not in self.shared_versions:
            return None

        routing = self._routing
        group = routing.groups.get(version) if routing.versions else routing.first(None)
        if group is None:
            return None
        if not routing.versions:  # The versions share one group.
            skipped |= self.ids_except(version)
        if not skipped:
            return group.policy.pick()
        return group.pick_except(skipped, None, self._clock())

    def ids_except(self, version: str) -> frozenset[InstanceId]:
        """Return the ids of the serving instances that have another version."""
        return frozenset(other.id for other in self.serving if other.instance.version != version)

    def safer_than(self, picked: TrackedEndpoint) -> TrackedEndpoint:
        """Replace a pick that has failed recently, for a call that could not be repeated.

        The replacement has the same version, so that splits hold and a rollout sees the failures.

        This uses up one of the instance's ``skips``. The pick stays if no instance works.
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

        # Relax the conditions one by one. First allow the ejected instances, by picking as if the
        # time were ``NEVER``, when every ejection has ended. Then allow the avoided instances, and
        # finally move on to the next tier of versions.
        skipped_sets = (avoided.union(tried), tried) if avoided else (tried,)
        for groups, skipped, at_ns in product(tiers, skipped_sets, (now_ns, NEVER)):
            for group in groups:
                if endpoint := group.pick_except(skipped, digest, at_ns):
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
        # The instance has accepted no call since this one began, but another instance has.
        is_silent = endpoint.overload.accepted_ns < began_ns < self._served_ns
        if is_silent and elapsed_ns > SLOWEST * self._latency.usual_ns and not self._has_keys:
            self.learn(endpoint, elapsed_ns, None)

    def learn(self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None) -> None:
        """Record an outcome, or None for an abandoned call, without changing ``in_flight``."""
        ok = None if outcome is None else outcome == "success"
        if outcome in ("client_error", "overloaded"):
            self._latency.observe_unmeasured(endpoint)
        elif not self._latency.observe(endpoint, elapsed_ns, ok):
            return  # The caller gave up too early for the call to say anything about the instance.

        now_ns = self._latency.last_contact_ns  # ``_latency`` has just read the clock.
        if self._began_ns is None:
            self._began_ns = now_ns
        endpoint.is_unmeasured = not ok
        policy = self._routing.group_of(endpoint).policy
        if isinstance(policy, LeastResponseTime):
            policy.note_call(endpoint, elapsed_ns, self._latency.usual_ns, now_ns)

        # Look for a reason to eject the instance.
        is_served = outcome in ("success", "client_error")
        if is_served:
            why = self._judge_response(endpoint, elapsed_ns, outcome, now_ns)
        else:
            why = self._judge_failure(endpoint, elapsed_ns, outcome, now_ns)

        own = self._callers_instance
        if own is not None and own.endpoint is endpoint:
            if is_served:
                own.note_served()
            elif not (why and outcome == "failed_before_sending"):
                # The caller's own instance is judged by its own rule, which replaces the reason.
                # Only an ejection for failed connections stands without that comparison.
                why = own.note_failure(self._sample_rivals(endpoint), now_ns)

        # Decide how the next calls treat the instance.
        if outcome != "failed_before_sending":
            failures = ceil(endpoint.ejection.strikes) + endpoint.overload.rejections
            endpoint.skips = min(failures * _SKIPS_PER_FAILURE, _SKIPS_MAX)
        # After a fast success of a sound instance, callers skip ``learn``. See ``KNOWN_S``.
        is_known = ok and endpoint.error_rate < _SOUND_RATE and elapsed_ns < KNOWN_S * 1e9
        endpoint.known_until_s = now_ns / 1e9 + KNOWN_S if is_known else 0.0

        # Bring the next update of the shares forward, if this call affects them.
        if not is_served and self._routing.note_failure(endpoint, now_ns):
            self._due_ns = now_ns
        if endpoint.overload.until_ns > now_ns:
            pause_ns = len(self.endpoints) * _SHARING_PAUSE_NS
            self._due_ns = min(self._due_ns, self._shared_ns + pause_ns)

        if why and endpoint.ejection.returns_ns <= now_ns:
            self._eject(endpoint, why, now_ns)
        elif endpoint.seems_down and self._needs_ejected_rivals(endpoint, now_ns):
            self._cancel_ejections(endpoint, now_ns)
        elif now_ns >= self._due_ns:
            self._share_out(now_ns)

    def _judge_response(
        self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None, now_ns: int
    ) -> str:
        """Record a success or a client error, and return a reason to eject the instance, or ""."""
        self._served_ns = now_ns
        endpoint.overload.note_acceptance(now_ns)
        endpoint.ejection.note_served()

        has_new_sample = outcome == "success" and endpoint.ejection.note_latency(elapsed_ns)
        # With keys, the instances serve different users, so their speeds are not comparable.
        if not has_new_sample or self._has_keys:
            return ""

        peers = sample_of(self._routing.group_of(endpoint).endpoints)
        return endpoint.ejection.why_slow([peer.ejection for peer in peers])

    def _judge_failure(
        self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None, now_ns: int
    ) -> str:
        """Record a failure or a rejection, and return a reason to eject the instance, or ""."""
        slow_ns = SLOW_FACTOR * self._latency.usual_ns
        peers = self._sample_rivals(endpoint)
        for peer in peers:  # The next success of a peer is evidence, so it must be recorded.
            peer.known_until_s = 0.0

        if outcome == "overloaded":
            endpoint.overload.note_rejection(now_ns)
            if endpoint.load_weight > _SPILL_WEIGHT:
                self._spills_until_ns = now_ns + _SPILL_NS
            if now_ns - endpoint.overload.began_ns < slow_ns:
                return ""  # The instance may be full of calls that it has accepted.
            return endpoint.overload.why_broken([peer.overload for peer in peers], now_ns)

        failure: outliers.Failure = "unsent"
        if outcome != "failed_before_sending":
            failure = outliers.kind_of_sent_failure(elapsed_ns, slow_ns)
        endpoint.ejection.note_failure(failure, now_ns - elapsed_ns, now_ns, self._served_ns)

        why = endpoint.ejection.why_failing(failure, [peer.ejection for peer in peers])
        if why:
            self._latency.penalize(endpoint)
        return why

    def _sample_rivals(self, endpoint: TrackedEndpoint) -> Sequence[TrackedEndpoint]:
        rivals, _ = self._routing.rivals(endpoint)
        return sample_of(rivals)

    def _eject(self, endpoint: TrackedEndpoint, why: str, now_ns: int) -> None:
        endpoint.joined_ns = endpoint.ejection.eject(why, now_ns, self._random())
        self._share_out(now_ns)
        self.on_ejected(endpoint)

    def _needs_ejected_rivals(self, endpoint: TrackedEndpoint, now_ns: int) -> bool:
        """Return True if all instances in use are failing, while others are ejected."""
        rivals, in_use = self._routing.rivals(endpoint)
        have_all_failed = all(rival.seems_down for rival in in_use)
        return have_all_failed and any(rival.ejection.returns_ns > now_ns for rival in rivals)

    def _cancel_ejections(self, endpoint: TrackedEndpoint, now_ns: int) -> None:
        """Let the ejected rivals of an instance return at once, without a slow start."""
        rivals, _ = self._routing.rivals(endpoint)
        for rival in rivals:
            if rival.ejection.returns_ns > now_ns:
                rival.ejection.cancel()
                rival.joined_ns = None
        self._share_out(now_ns)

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
        pickable = {endpoint for endpoint in self.endpoints if not endpoint.is_withdrawn}
        unit = self._latency.unit()
        routing = self._routing
        known = list(self._known.values())  # Another thread may change the dict.
        # A postponed arrival is not a candidate yet.
        listed = [
            endpoint
            for endpoint in known
            if endpoint in pickable or not is_pickable(endpoint.record)
        ]

        def describe(endpoint: TrackedEndpoint) -> Candidate:
            if endpoint in pickable:
                why_excluded = routing.why_unused(endpoint)
            else:
                why_excluded = why_unfit(endpoint.record)
            return Candidate(
                id=endpoint.id,
                address=join_host_port(endpoint.instance.host, endpoint.instance.port),
                share=0.0 if why_excluded else endpoint.share,
                why=why_excluded or endpoint.why,
                in_flight=endpoint.in_flight,
                slowness=endpoint.cost / unit,
                load_weight=endpoint.load_weight,
            )

        policy = routing.group_of(chosen).policy if chosen else None
        compared = policy.compared if isinstance(policy, LeastResponseTime) else ()
        if chosen not in compared:  # Another thread's pick has overwritten the comparison.
            compared = ()

        versions = routing.versions
        version_share = None
        if versions and chosen:
            version_share = versions.split.shares.get(chosen.instance.version, 0)

        return Choice(
            policy=name_of(self.policy),
            chosen=None if chosen is None else describe(chosen),
            compared=tuple(map(describe, dict.fromkeys(compared))),
            candidates=tuple(map(describe, listed)),
            usual_ms=self._latency.usual_ns / 1e6,
            version_share=version_share,
        )

    def _update_endpoint(self, record: Record) -> TrackedEndpoint:
        """Store a record in its instance's endpoint, and return that endpoint.

        The result is a new endpoint if the instance is unknown, or if another process now has its
        id.
        """
        endpoint = self._known.get(record.instance.id)
        if endpoint is None:
            return TrackedEndpoint(record)

        known = endpoint.record
        if known is not record and (
            known.instance.incarnation != record.instance.incarnation
            or known.instance.host != record.instance.host
            or known.site != record.site
        ):
            return TrackedEndpoint(record)

        endpoint.record = record
        return endpoint

    def _refuse(self) -> NoReturn:
        raise NoInstance(
            f"{OUTDATED} {self._why_none}" if self.may_be_outdated() else self._why_none
        )


def _digest(key: AffinityKey | None) -> bytes | None:
    """Hash a key. An empty key counts as none, but the number 0 is a key."""
    if key or isinstance(key, int):
        return digest_of(key)
    return None


def _should_serve(record: Record) -> bool:
    return record.health not in ("starting", "draining") and record.instance.weight != 0
