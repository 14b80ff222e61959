"""The values that the command and its machines exchange. Programs have their identities' names."""

from typing import Literal

import msgspec

from waypost._application.programs import ProgramKind


class AcceptedVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version of a program that a machine runs after a boot, or a job's latest success."""

    kind: ProgramKind
    version: str
    folder: str
    """The release folder from which this version runs."""
    replicas: int
    has_data: bool
    is_scheduled: bool
    prerequisites: tuple[str, ...]
    history: tuple[str, ...]
    """The latest accepted versions, in the order of their first acceptance."""

    @property
    def runs_once(self) -> bool:
        """Whether the program is a job that the deploy has run, and that no boot starts."""
        return self.kind == "job" and not self.is_scheduled


class ProgramSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A program of the file, as far as it is the same on all machines."""

    kind: ProgramKind
    machines: tuple[str, ...] | Literal["all"] | None
    has_data: bool
    is_scheduled: bool
    prerequisites: tuple[str, ...]
    """The services that it calls and the jobs in its ``after``, without cycles."""

    @property
    def runs_once(self) -> bool:
        """Whether the deploy itself runs the program to its end."""
        return self.kind == "job" and not self.is_scheduled

    def is_placed_on(self, machine: str) -> bool:
        return not isinstance(self.machines, tuple) or machine in self.machines


class LocalSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A program of the file, with the variables of one machine."""

    label: str
    """The table's version, or else the name of the release folder."""
    digest: str
    """The hash of the definition. It depends on secrets, so it must not be stored or shown."""
    replicas: int
    stops_first: bool
    """Whether the old version must stop before the new one starts, for its data or its port."""
    is_canary: bool
    """Whether a new version of the service should be compared with the old one."""
    has_mtls: bool
    has_host: bool


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a deploy must know about a machine before it changes anything."""

    machine: str
    source: str
    file_digest: str
    key: str
    """The secret for the hashes in versions. It is "" unless the machine can apply the file."""
    nodes: int
    """The number of the registry's members, or 0 unless the machine can apply the file."""
    specs: dict[str, ProgramSpec]
    local: dict[str, LocalSpec]
    """The programs that the file places on this machine."""
    accepted: dict[str, AcceptedVersion]
    histories: dict[str, tuple[str, ...]]
    """The ``history`` of each program that the machine has or has had."""
    placement: dict[str, tuple[str, ...]]
    """The machines of each permanent program, as of the latest deploy."""
    unused_variables: tuple[str, ...]
    """The names in ``.env`` that no table uses."""


class Trial(msgspec.Struct, frozen=True):
    """The state of a program's new replicas on one machine."""

    state: Literal["waiting", "running", "done", "failed"]
    """They are ``waiting`` while the old version stops, and only a job can be ``done``."""
    why: str = ""
    """How a replica has ended, as a predicate."""


class Verdict(msgspec.Struct, frozen=True):
    """The registry's view of some new instances."""

    state: Literal["unknown", "unhealthy", "canary", "accepted", "rejected"]
    why: str = ""
    phase: str = ""
    """The step of a canary, or "passed" for a version that was compared and accepted."""
    loopback: str = ""
    """The host of an instance that only its own machine can reach, or ""."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of applying the whole file."""

    warnings: tuple[str, ...] = ()
    unenforced: str = ""
    """The reason why mutual TLS is not enforced as the file demands, or ""."""
