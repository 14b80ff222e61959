"""The entries that ``waypost apply`` stores in the registry, and their sources."""

import re
from typing import Annotated, Final, Literal, Self

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import V4

WEBHOOKS: Final = ("check_url", "notify_url")  # The fields of a rollout plan that hold a URL.

# A table of the configuration file.
EntryKind = Literal["services", "workers", "jobs", "identities", "trust"]

# The tables that share the names of services, with their namespaces and grants.
NAMED_KINDS: Final[tuple[EntryKind, ...]] = "services", "workers", "jobs"

MtlsMode = Literal["enforced", "optional"]
EntryKey = tuple[EntryKind, str]

# The effect of a configuration on an entry. "take" changes only the source. "stale" keeps an entry
# that its source no longer has.
EntryAction = Literal["add", "change", "take", "remove", "keep", "stale"]


class DeclaredService(msgspec.Struct, frozen=True, kw_only=True):
    """A service that is expected to exist, even while it has no instances."""

    min_instances: int = 1
    """The number of usable instances below which the service is degraded."""
    rollout: RolloutPlan | None = None
    """The plan for the service's rollouts, or None for the default plan."""
    automatic: bool = False
    """Whether a new version that starts beside another one is a canary."""
    calls: CallSettings | None = None
    """The settings for all callers of the service, or None if it has none."""
    mtls: MtlsMode | None = None
    """The wanted enforcement of mutual TLS, or None to leave it unchanged.

    The catalog stores the mode separately from the declaration.
    """
    source: str = ""
    """The name of the declaration's ``EntrySource``, for display."""
    variables: dict[str, str] = {}
    """The environment variable that has supplied each secret URL, by the field of ``rollout``."""
    origin: str = ""
    """The host that made the declaration, which limits the addresses that its webhooks may call."""

    @property
    def as_written(self) -> Self:
        """The declaration without the fields that the registry adds."""
        return replace(self, source="", origin="") if self.source or self.origin else self

    @property
    def without_secrets(self) -> Self:
        """The declaration without the URLs that came from environment variables."""
        hidden = dict.fromkeys(self.variables, "")
        rollout = replace(self.rollout, **hidden) if self.rollout else None
        return replace(self, rollout=rollout)

    def anonymous(self) -> Self:
        """Return the declaration without the webhooks and names that only operators may see."""
        rollout = self.rollout.anonymous() if self.rollout else None
        return replace(self, rollout=rollout, variables={}, origin="")


class DeclaredWorker(msgspec.Struct, frozen=True, kw_only=True):
    """A program that is expected to run all the time, without an address."""

    min_instances: int = 1  # The number of replicas below which the worker has a problem.
    singleton: Annotated[bool, since(V4)] = False  # Whether only the holder of a lock is active.


class DeclaredJob(msgspec.Struct, frozen=True, kw_only=True):
    """A program whose runs are expected to succeed."""

    singleton: Annotated[bool, since(V4)] = False  # Whether one machine runs it for all.


Entry = DeclaredService | DeclaredWorker | DeclaredJob | Grants | TrustRule


class EntrySource(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The configuration to which an entry belongs."""

    name: str
    namespace: str  # The default namespace with which the configuration was applied.
    identity: str  # The identity that has applied the configuration, or "" without a token.


class EntryChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The effect of a configuration on one entry."""

    kind: EntryKind
    name: str
    action: EntryAction

    # The entry's source, if that is not the source of the request.
    owner: EntrySource | None = None

    @property
    def key(self) -> EntryKey:
        return self.kind, self.name

    @property
    def is_write(self) -> bool:
        return self.action not in ("keep", "stale")


def key_text(parts: tuple[str, ...]) -> str:
    """Format a dotted key of TOML, such as ``services."staging/orders"``."""
    return ".".join(_bare_or_quoted(part) for part in parts)


def _bare_or_quoted(key: str) -> str:
    return key if re.fullmatch(r"[\w-]+", key, re.ASCII) else quoted(key)


def quoted(text: str) -> str:
    """Format a string of TOML, which is also safe to print on a terminal."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    printable = "".join(char if char.isprintable() else f"\\U{ord(char):08X}" for char in escaped)
    return f'"{printable}"'
