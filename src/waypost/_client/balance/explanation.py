"""Snapshots of a pool's state at the time of a pick, for diagnostics and tests."""

import msgspec

from waypost.model import InstanceId


class Candidate(msgspec.Struct, frozen=True, gc=False):
    """The state of one instance at the time of a pick.

    Attributes:
        id: The instance id.
        address: The address of the instance, as ``host:port``.
        share: The fraction of its normal traffic that the instance receives, or 0 if it is
            excluded.
        why: The reason why the instance is excluded or receives less traffic, or "".
        in_flight: The number of this consumer's calls in progress on the instance.
        slowness: The estimated response time relative to the pool's average.
        load_weight: The weight that the registry derived from load reports, where 1 is normal.
    """

    id: InstanceId
    address: str
    share: float
    why: str
    in_flight: int
    slowness: float
    load_weight: float


class Choice(msgspec.Struct, frozen=True, gc=False):
    """The explanation of one pick. ``str(choice)`` formats it as one line.

    Attributes:
        policy: The name of the load-balancing policy.
        chosen: The instance that was picked, or None if none was available.
        compared: The instances that the "least_response_time" policy sampled and compared. It is
            empty for other policies.
        candidates: All registered instances, including excluded ones, except the ``omitted``.
        usual_ms: The pool's average response time, which corresponds to a slowness of 1.
        version_share: The fraction of the calls that the chosen instance's version receives, or
            None if no split applies.
        omitted: The number of instances that ``candidates`` leaves out. It is 0 except in the
            samples that a consumer sends to the registry.
    """

    policy: str
    chosen: Candidate | None
    compared: tuple[Candidate, ...]
    candidates: tuple[Candidate, ...]
    usual_ms: float = 0.0
    version_share: float | None = None
    omitted: int = 0

    def __str__(self) -> str:
        chosen = "none" if self.chosen is None else f"{self.chosen.id} at {self.chosen.address}"
        parts = [f"{self.policy} picked {chosen} out of {len(self.candidates) + self.omitted}"]
        if self.version_share is not None:
            parts.append(f"its version gets {100 * self.version_share:.3g}% of the calls")

        parts += [_describe_comparison(candidate) for candidate in self.compared]

        limited = [candidate for candidate in self.candidates if candidate.why]
        parts += [
            f"{candidate.id} gets {candidate.share:.0%} ({candidate.why})"
            for candidate in limited[:10]
        ]
        return "; ".join(parts)


def _describe_comparison(candidate: Candidate) -> str:
    return (
        f"compared {candidate.id} ({candidate.in_flight} in flight, "
        f"slowness {candidate.slowness:.2f}, load weight {candidate.load_weight:.2f})"
    )
