"""Decides from the outcome of each call whether a pool should eject the instance.

``ServicePool.learn`` passes each outcome here, and ejects the instance if it gets a reason back. An
instance is only ever compared with its peers, the other instances that serve the same calls
(``Routing.peers_of``). A fault that all of them share therefore ejects none. There are three rules:

- Successes measure the response time. An instance is ejected if it is much slower than its peers in
  two measurements in a row (``why_slow``).
- A failure or an abandoned call ejects an instance after a streak of failures that its peers make
  unlikely, or at a failure rate far above theirs (``why_failing``).
- A rejection for overload normally only lowers the instance's share. It ejects an instance that
  accepts no call at all while its peers do (``why_broken``).

Each endpoint holds its own counts: ``endpoint.ejection`` for the first two rules (see
``outliers``), and ``endpoint.overload`` for the third (see ``overload``). ``Latency.usual_ns``, the
pool's average response time, decides what counts as slow.
"""

from collections.abc import Sequence

from waypost._client.balance import outliers
from waypost._client.balance.affinity import CallersInstance
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.group import sample_of
from waypost._client.balance.latency import SLOW_FACTOR, SLOWEST, Latency
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.routing import Routing
from waypost._client.balance.shares import LONG_AGO


class OutlierDetector:
    """Finds the instances of one pool that fail more often or respond more slowly than the others.

    The ``judge`` methods record a call. They return the reason to eject its instance, or "".

    Attributes:
        uses_affinity_keys: Whether a pick has had an affinity key since the policy was set. The
            instances then serve different users, so their response times are not comparable.
        callers_instance: The one instance that gets all calls of this process, if the process has
            asked for that (see ``affinity``). It has its own rule for ejection, because its
            peers get almost no calls.
    """

    def __init__(self, routing: Routing, latency: Latency) -> None:
        self._routing = routing
        self._latency = latency

        # The time of the latest success or client error on any instance.
        self._last_served_ns = LONG_AGO

        self.uses_affinity_keys = False
        self.callers_instance: CallersInstance | None = None

    def judge_response(
        self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None, now_ns: int
    ) -> str:
        """Record a success or a client error, and check whether the instance is too slow."""
        self._last_served_ns = now_ns
        endpoint.overload.note_acceptance(now_ns)
        endpoint.ejection.note_served()

        callers = self.callers_instance
        if callers is not None and callers.endpoint is endpoint:
            callers.note_served()

        if outcome != "success":
            return ""
        has_new_sample = endpoint.ejection.note_latency(elapsed_ns)
        if not has_new_sample or self.uses_affinity_keys:
            return ""

        peers = sample_of(self._routing.group_of(endpoint).endpoints)
        return endpoint.ejection.why_slow([peer.ejection for peer in peers])

    def judge_failure(
        self, endpoint: TrackedEndpoint, elapsed_ns: int, outcome: Outcome | None, now_ns: int
    ) -> str:
        """Record a call that has failed, was rejected, or was abandoned (``outcome`` is None)."""
        peers = sample_of(self._routing.peers_of(endpoint))
        # Callers do not record every fast success. The next success of each peer is needed now,
        # because it shows that the failures are specific to this instance.
        for peer in peers:
            peer.skip_recording_until_s = 0.0

        if outcome == "overloaded":
            why_eject = self._judge_rejection(endpoint, peers, now_ns)
        else:
            why_eject = self._judge_error(endpoint, peers, elapsed_ns, outcome, now_ns)

        callers = self.callers_instance
        if callers is None or callers.endpoint is not endpoint:
            return why_eject

        # The caller's own instance is ejected by the usual rule only if it is unreachable.
        if why_eject and outcome == "failed_before_sending":
            return why_eject
        return callers.note_failure(peers, now_ns)

    def _judge_rejection(
        self, endpoint: TrackedEndpoint, peers: Sequence[TrackedEndpoint], now_ns: int
    ) -> str:
        endpoint.overload.note_rejection(now_ns)

        # If the rejections have only just begun, the instance may be working at full capacity on
        # calls that it has accepted, and that have not had the time to finish.
        slow_ns = SLOW_FACTOR * self._latency.usual_ns
        if now_ns - endpoint.overload.began_ns < slow_ns:
            return ""
        return endpoint.overload.why_broken([peer.overload for peer in peers], now_ns)

    def _judge_error(
        self,
        endpoint: TrackedEndpoint,
        peers: Sequence[TrackedEndpoint],
        elapsed_ns: int,
        outcome: Outcome | None,
        now_ns: int,
    ) -> str:
        failure: outliers.Failure
        if outcome == "failed_before_sending":
            failure = "unsent"
        else:
            slow_ns = SLOW_FACTOR * self._latency.usual_ns
            failure = outliers.kind_of_sent_failure(elapsed_ns, slow_ns)

        began_ns = now_ns - elapsed_ns
        endpoint.ejection.note_failure(failure, began_ns, now_ns, self._last_served_ns)

        why_eject = endpoint.ejection.why_failing(failure, [peer.ejection for peer in peers])
        if why_eject:
            self._latency.penalize(endpoint)
        return why_eject

    def seems_hung(self, endpoint: TrackedEndpoint, began_ns: int, elapsed_ns: int) -> bool:
        """Return True if an open call is very slow, and only other instances still respond."""
        if self.uses_affinity_keys:
            return False

        has_not_responded = endpoint.overload.accepted_ns < began_ns
        have_others_responded = self._last_served_ns > began_ns
        is_very_slow = elapsed_ns > SLOWEST * self._latency.usual_ns
        return has_not_responded and have_others_responded and is_very_slow

    def needs_ejected_peers(self, endpoint: TrackedEndpoint, now_ns: int) -> bool:
        """Return True if some peers are ejected, and all that are in use keep failing."""
        peers = self._routing.peers_of(endpoint)
        are_all_failing = all(peer.seems_down for peer in self._routing.peers_in_use(endpoint))
        return are_all_failing and any(peer.ejection.returns_ns > now_ns for peer in peers)

    def cancel_ejections_of_peers(self, endpoint: TrackedEndpoint, now_ns: int) -> None:
        """Let the ejected peers of an instance return at once, without a slow start."""
        for peer in self._routing.peers_of(endpoint):
            if peer.ejection.returns_ns > now_ns:
                peer.ejection.cancel()
                peer.joined_ns = None
