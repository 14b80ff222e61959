"""The problems that a node reports to its operators."""

from typing import Final, Literal

import msgspec

Severity = Literal["critical", "error", "warning"]
"""How serious a problem is.

``critical`` means that the node is not ready, ``error`` that a part of the registry is broken or
consumers are harmed, and ``warning`` that the registry works but needs attention.
"""

# The kinds of problems. Each kind has an alert and a runbook entry named `Waypost<kind>`. The value
# is how long a problem must last before it is announced, which is the `for` of its alert.
DELAYS_S: Final = {
    "NoQuorum": 60,
    "MemberDown": 180,
    "MemberBehind": 300,
    "FrequentElections": 0,
    "ClockSkew": 300,
    "SlowDisk": 300,
    "DiskLow": 300,
    "DiskFull": 60,
    "SnapshotFailing": 300,
    "AuditLogFailing": 60,
    "EtcdFailing": 60,
    "FewFilesLeft": 300,
    "ChecksBehind": 300,
    "ComponentDown": 120,
    "ServiceDown": 60,
    "ServiceDegraded": 300,
    "CallsFailing": 30,
    "AddressTaken": 0,
    "WorkerDown": 60,
    "WorkerDegraded": 300,
    "JobFailed": 60,
    "JobOverdue": 60,
    "JobMissed": 0,
    "ReplicaMissing": 300,
    "ReplicaUnrecorded": 300,
    "ProgramStopped": 0,
    "MountLost": 0,
    "RolloutRolledBack": 0,
    "RolloutPaused": 30,
    "RolloutStuck": 30,
    "InstancesUnused": 60,
    "LeasesExpiring": 0,
    "AgentDown": 30,
    "BackupOverdue": 300,
    "NotificationsFailing": 300,
    "CredentialEnding": 0,
    "InsecureAccess": 3_600,
    "DnsRefused": 900,
    "MtlsUnconfirmed": 0,
    "MtlsNotEnforced": 0,
    "LoginFailing": 15,
    "SiteLinkDown": 120,
    "UpgradeUnfinished": 86_400,
}
KINDS: Final = tuple(DELAYS_S)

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
