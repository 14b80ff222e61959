"""The problems that a node reports to its operators."""

from typing import Final, Literal

import msgspec

Severity = Literal["critical", "error", "warning"]
"""How serious a problem is.

``critical`` means that the node is not ready, ``error`` that a part of the registry is broken or
consumers are harmed, and ``warning`` that the registry works but needs attention.
"""

# The kinds of problems. Each kind has an alert and a runbook entry named `Waypost<kind>`.
KINDS: Final = (
    "NoQuorum",
    "MemberDown",
    "MemberBehind",
    "FrequentElections",
    "ClockSkew",
    "SlowDisk",
    "DiskLow",
    "DiskFull",
    "SnapshotFailing",
    "AuditLogFailing",
    "EtcdFailing",
    "FewFilesLeft",
    "ChecksBehind",
    "ComponentDown",
    "ServiceDown",
    "ServiceDegraded",
    "CallsFailing",
    "AddressTaken",
    "WorkerDown",
    "WorkerDegraded",
    "JobFailed",
    "JobOverdue",
    "JobMissed",
    "ReplicaMissing",
    "ReplicaUnrecorded",
    "ProgramStopped",
    "MountLost",
    "RolloutRolledBack",
    "RolloutPaused",
    "RolloutStuck",
    "InstancesUnused",
    "LeasesExpiring",
    "AgentDown",
    "BackupOverdue",
    "CredentialEnding",
    "InsecureAccess",
    "DnsRefused",
    "MtlsUnconfirmed",
    "MtlsNotEnforced",
    "LoginFailing",
    "SiteLinkDown",
    "UpgradeUnfinished",
)

# The clock skew from which a problem is reported. A larger skew makes the audit log's timestamps
# misleading.
CLOCK_POOR_S: Final = 60


class NodeProblem(msgspec.Struct, frozen=True, gc=False):
    """Something that is currently wrong with a node or its cluster."""

    kind: str
    """The kind, which has an entry in the runbook. A newer node may report other kinds."""
    severity: Severity
    """``critical`` if the node is unready, ``error`` if something is broken, or ``warning``."""
    message: str
    """The cause of the problem, followed by the fix if one is known."""
    subject: str = ""
    """The name of the affected member, site or component, if the kind can have several."""
    service: str = ""
    """The full name of the affected service, or "" if the problem is not about one service."""
    command: str = ""
    """The command to run next, which works in every default namespace, or "" if there is none."""
    scope: str = "registry"
    """``registry``, or ``clients`` for a problem of services, agents or logins."""
    nodes: tuple[str, ...] = ()
    """The nodes that report the problem, in a list that covers the whole cluster."""

    @property
    def is_failure(self) -> bool:
        """Whether something is broken now, as opposed to needing attention."""
        return self.severity != "warning"
