"""Define the frames of a catalog snapshot.

A frame is a positional MessagePack array: the ``tag`` of its class, followed by its fields. For
example, a ``Records`` frame is ``[2, service, revision, [record, ...]]``. The tags and the order of
the fields are stored on disk, so they must not change. A large table spans several frames.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from waypost._base.protocol.access.identities import Identity
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.health_checks import NodeEntry, NodeName
from waypost._base.protocol.native.commands import Outcome
from waypost._base.protocol.native.declarations import (
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    EntryKey,
    EntrySource,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.history import Block, EntryChanges
from waypost._server.catalog.state import Catalog, Crash, StoredApplication
from waypost._server.catalog.tables.checks import States
from waypost._server.catalog.tables.declarations import Run
from waypost._server.catalog.tables.events import UserEvent
from waypost._server.catalog.tables.identities import ConsoleSession
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.tables.lock_sessions import LockSession
from waypost._server.catalog.tables.nodes import Arrivals as NodeArrivals
from waypost._server.catalog.tables.overrides import DrainedHost, HostKey, Layer
from waypost._server.catalog.tables.ownership import Resource, Share
from waypost._server.catalog.tables.routing import RuleChange
from waypost._server.catalog.tables.trust import Trust
from waypost.errors import CorruptData
from waypost.model import (
    Attachment,
    Health,
    InstanceId,
    InstanceKey,
    Record,
    Revision,
    ServiceName,
    SessionId,
)

MAGIC: Final = "waypost catalog"

# The maximum number of rows per frame. Small frames are quick to encode and decode.
ROWS_PER_FRAME: Final = 256

# The maximum number of rows per frame for tables that are slower to decode, such as checks.
LARGE_ROWS_PER_FRAME: Final = 64

# The maximum number of workers or jobs in one frame of runs. Each may have over a hundred runs.
_PROGRAMS_PER_FRAME: Final = 4


class _Array(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pass


class FormatPrefix(_Array, frozen=True, tag=0):
    """The start of the first frame, which is the same in every format."""

    magic: str
    format: int


class Head(FormatPrefix, frozen=True, tag=0):
    """The first frame, with the catalog's counters and the counts that prove completeness."""

    cluster_version: int
    revision: Revision
    now_ms: int
    wall_ms: int
    serial: int
    services: int
    instances: int
    sessions: int
    clients: int
    has_keyspace: bool
    table_rows: int  # The total number of rows in all frames of the type `TableFrame`.
    checks_revision: Revision
    nodes_revision: Revision
    expiry_revision: Revision  # The revision at which the windows of recent writes last expired.


class SessionRow(_Array, frozen=True):
    """A session without its list of instances, which the loader rebuilds from the records."""

    id: SessionId
    node: str
    attachment: Attachment
    ttl_ms: int
    grace_ms: int


class Sessions(_Array, frozen=True, tag=1):
    sessions: list[SessionRow]


class Records(_Array, frozen=True, tag=2):
    service: ServiceName
    revision: Revision
    records: list[Record]


class Windows(_Array, frozen=True, tag=3):
    """Each client's id and its window of recent writes (see ``deduplication``)."""

    windows: list[tuple[str, list[int | None]]]


class Bulk(_Array, frozen=True, tag=4):
    """The outcomes that do not fit in a window, as (client, seq, outcomes)."""

    writes: list[tuple[str, int, list[Outcome]]]


class Checked(_Array, frozen=True, tag=5):
    """Instances with checks, as (service, id, declared health, why, checks, is evicted)."""

    rows: list[tuple[ServiceName, InstanceId, Health, str, States, bool]]


class NodeChecks(_Array, frozen=True, tag=6):
    rows: list[tuple[NodeName, States]]


class Nodes(_Array, frozen=True, tag=7):
    rows: list[NodeEntry]


class CheckRevisions(_Array, frozen=True, tag=8):
    """The revision of the latest change to each service's checks."""

    rows: list[tuple[ServiceName, Revision]]


class Arrivals(_Array, frozen=True, tag=9):
    """The order in which services first registered on each node."""

    rows: list[tuple[NodeName, NodeArrivals]]


class Layers(_Array, frozen=True, tag=33):
    """The operator's and the provider's values of each overridden instance."""

    rows: list[tuple[InstanceKey, Layer]]


class Gone(_Array, frozen=True, tag=34):
    """The overridden instances that are not registered, each with its time of removal."""

    rows: list[tuple[InstanceKey, int]]


class Hosts(_Array, frozen=True, tag=55):
    rows: list[tuple[HostKey, DrainedHost]]


class Rules(_Array, frozen=True, tag=35):
    rows: list[tuple[ServiceName, RoutingRule]]


class Declared(_Array, frozen=True, tag=38):
    rows: list[tuple[ServiceName, DeclaredService]]


class Sources(_Array, frozen=True, tag=45):
    rows: list[tuple[EntryKey, EntrySource]]


class Workers(_Array, frozen=True, tag=49):
    rows: list[tuple[ServiceName, DeclaredWorker]]


class Jobs(_Array, frozen=True, tag=50):
    rows: list[tuple[ServiceName, DeclaredJob]]


class Runs(_Array, frozen=True, tag=51):
    rows: list[tuple[ServiceName, tuple[Run, ...]]]


class Applications(_Array, frozen=True, tag=52):
    """The deployed applications, by source."""

    rows: list[tuple[str, StoredApplication]]


class Crashes(_Array, frozen=True, tag=47):
    """The services whose last instance has crashed."""

    rows: list[tuple[ServiceName, Crash]]


class Enforced(_Array, frozen=True, tag=48):
    """The services that enforce mutual TLS, each with the revision of that change."""

    rows: list[tuple[ServiceName, Revision]]


class Restored(_Array, frozen=True, tag=37):
    """One row with the cluster id and the cluster time of the last restore."""

    rows: list[tuple[str, int]]


class Rerouted(_Array, frozen=True, tag=36):
    """The recent changes to routing rules. Those up to the revision ``floor`` may be missing."""

    floor: Revision
    floor_ms: int
    changes: list[RuleChange]


class Keyspace(_Array, frozen=True, tag=16):
    """The header of the key-value section, with its revisions, row counts and events."""

    revision: Revision
    forgotten: Revision
    lock_sessions_revision: Revision
    events_fired: int
    pairs: int
    rows: int
    events: list[UserEvent]


class Pairs(_Array, frozen=True, tag=17):
    """Key-value pairs, sorted by key."""

    pairs: list[Pair]


class KeyspaceRows(_Array, frozen=True, tag=18):
    """Lock sessions, the end of each key's lock delay, and the revisions of deleted keys."""

    lock_sessions: list[LockSession]
    delays: list[tuple[str, int]]
    tombstones: list[tuple[str, Revision]]


class Access(_Array, frozen=True, tag=19):
    """The header of the access section, with the counts of identities and owned resources."""

    revision: Revision
    is_enforced: bool
    identities: int
    trust: Trust
    owned: int


class Owned(_Array, frozen=True, tag=21):
    """The owner and the quota usage of each resource."""

    rows: list[tuple[Resource, Share]]


class Identities(_Array, frozen=True, tag=20):
    identities: list[Identity]


class Logouts(_Array, frozen=True, tag=40):
    """The console sessions that each identity has ended."""

    rows: list[tuple[str, tuple[ConsoleSession, ...]]]


class Trusted(_Array, frozen=True, tag=41):
    rules: list[TrustRule]


class HistoryBlock(_Array, frozen=True, tag=22):
    """One block of older changes to instances."""

    block: Block


class LatestChanges(_Array, frozen=True, tag=23):
    """The last frame: the changes that are in no block yet, and the start of the history."""

    floor: Revision
    floor_ms: int
    entries: list[EntryChanges]


# The frames whose only field is `rows`.
TableFrame = (
    Checked
    | NodeChecks
    | Nodes
    | CheckRevisions
    | Arrivals
    | Layers
    | Gone
    | Hosts
    | Rules
    | Declared
    | Sources
    | Workers
    | Jobs
    | Runs
    | Applications
    | Crashes
    | Enforced
    | Restored
)


@dataclass(frozen=True)
class PlainTable:
    """Where the catalog keeps a table, and how many of its rows go into one frame."""

    table_of: Callable[[Catalog], dict[Any, Any]]
    rows_per_frame: int


# The tables that are plain dicts without a derived index, in the order of a snapshot.
PLAIN_TABLES: Final[dict[type[TableFrame], PlainTable]] = {
    CheckRevisions: PlainTable(lambda catalog: catalog.checks.revisions, LARGE_ROWS_PER_FRAME),
    Arrivals: PlainTable(lambda catalog: catalog.nodes.arrivals, ROWS_PER_FRAME),
    Layers: PlainTable(lambda catalog: catalog.overrides.layers, LARGE_ROWS_PER_FRAME),
    Gone: PlainTable(lambda catalog: catalog.overrides.gone, ROWS_PER_FRAME),
    Hosts: PlainTable(lambda catalog: catalog.overrides.hosts, LARGE_ROWS_PER_FRAME),
    Rules: PlainTable(lambda catalog: catalog.routing_rules, LARGE_ROWS_PER_FRAME),
    Declared: PlainTable(lambda catalog: catalog.declarations.services, LARGE_ROWS_PER_FRAME),
    Sources: PlainTable(lambda catalog: catalog.declarations.sources, ROWS_PER_FRAME),
    Crashes: PlainTable(lambda catalog: catalog.crashes, ROWS_PER_FRAME),
    Enforced: PlainTable(lambda catalog: catalog.enforced, ROWS_PER_FRAME),
    Workers: PlainTable(lambda catalog: catalog.declarations.workers, ROWS_PER_FRAME),
    Jobs: PlainTable(lambda catalog: catalog.declarations.jobs, ROWS_PER_FRAME),
    Runs: PlainTable(lambda catalog: catalog.declarations.runs, _PROGRAMS_PER_FRAME),
    # The record of a single application can be very large.
    Applications: PlainTable(lambda catalog: catalog.applications, rows_per_frame=1),
}

KeyspaceFrame = Keyspace | Pairs | KeyspaceRows
AccessFrame = Access | Identities | Logouts | Trusted | Owned
Frame = (
    Head
    | Sessions
    | Records
    | Windows
    | Bulk
    | TableFrame
    | KeyspaceFrame
    | AccessFrame
    | HistoryBlock
    | LatestChanges
    | Rerouted
)


def damaged(what: str) -> CorruptData:
    return CorruptData(
        f"The snapshot is corrupt: {what}. Load an older snapshot, or copy one from another node."
    )
