"""What a pool knew when it picked an instance, as values for people and for tests."""

import msgspec

from waypost.model import InstanceId


class Candidate(msgspec.Struct, frozen=True, gc=False):
    """One registered instance."""

    id: InstanceId
    address: str
    share: float
    """How much it gets of what its policy would give it; 0 if it is left out."""
    why: str
    """Why it is left out, or gets less; empty otherwise."""
    in_flight: int
    slowness: float
    """Its estimated response time, where 1 is usual."""
    load_weight: float
    """What the registry has made of its load, where 1 is usual."""


class Choice(msgspec.Struct, frozen=True, gc=False):
    """One pick."""

    policy: str
    chosen: Candidate | None
    compared: tuple[Candidate, ...]
    """Those that the policy drew, if it compares any."""
    candidates: tuple[Candidate, ...]
    usual_ms: float = 0.0
    """The response time that a slowness of 1 stands for."""

    def __str__(self) -> str:
        chosen = "none" if self.chosen is None else f"{self.chosen.id} at {self.chosen.address}"
        parts = [f"{chosen}, of {len(self.candidates)} by {self.policy}"]
        parts += [
            f"drew {each.id} ({each.in_flight} open, slowness {each.slowness:.2f}, load weight "
            f"{each.load_weight:.2f})"
            for each in self.compared
        ]
        limited = [each for each in self.candidates if each.why]
        parts += [f"{each.id} gets {each.share:.0%}: {each.why}" for each in limited[:10]]
        return "; ".join(parts)
