"""The settings of services and namespaces that ``waypost apply`` stores in the registry."""

import msgspec

from waypost._protocol.rollout_plan import RolloutPlan


class DeclaredService(msgspec.Struct, frozen=True, kw_only=True):
    """A service that is expected to exist, even while it has no instances."""

    min_instances: int = 1
    """The number of usable instances below which the service is degraded."""
    lanes: bool | None = None
    """Whether instances may register in lanes, or None to follow the namespace."""
    rollout: RolloutPlan | None = None
    """The plan for the service's rollouts, or None for the default plan."""
    automatic: bool = False
    """Whether a new version gets no calls when it appears, and is then rolled out."""
    source: str = ""
    """The configuration that has applied the declaration. Only that source can prune it."""


class DeclaredNamespace(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for all services of a namespace."""

    lanes: bool = False
    """Whether instances may register in lanes."""
    source: str = ""
    """The configuration that has applied the declaration. Only that source can prune it."""
