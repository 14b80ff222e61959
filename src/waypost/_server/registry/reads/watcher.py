"""The types of a watch, a subscription to the changes of one service or of all services."""

from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from waypost._server.catalog.rows import Records
from waypost.model import Change, ServiceName

ALL: Final = ""  # The service name that selects all services in a watch.


class ChangeBatch:
    """The changes that one or more consecutive log entries made to the watched services."""

    def __init__(
        self, revision: int, changes: list[Change], rerouted: Collection[ServiceName] = ()
    ) -> None:
        self.revision = revision
        self.changes = changes  # The changes to instances. Empty if only routing rules changed.
        self.rerouted = rerouted  # The services whose rules or call settings may have changed.

        # The encodings of the batch by API, which each API stores for its other watchers.
        self.encoded: dict[str, Any] = {}

    @cached_property
    def anonymous(self) -> ChangeBatch:
        """A copy of the batch in which the author (``by``) of each change is removed."""
        changes = [replace(change, by="") if change.by else change for change in self.changes]
        return ChangeBatch(self.revision, changes, self.rerouted)

    def with_authors(self, shows: Callable[[str], bool]) -> ChangeBatch:
        """Return the batch without the authors that ``shows`` rejects."""
        hidden = {by for by in {change.by for change in self.changes} if not shows(by)}
        if not hidden:
            return self  # Its readers share the encodings.
        changes = [replace(each, by="") if each.by in hidden else each for each in self.changes]
        return ChangeBatch(self.revision, changes, self.rerouted)


class Reader(Protocol):
    """The receiver of a watch's events, implemented by each API."""

    @property
    def is_slow(self) -> bool:
        """True if the reader's buffer is full. Delivery pauses until ``Watches.catch_up``."""
        ...

    def send_snapshot(self, revision: int, records: Records) -> None:
        """Send all instances as of ``revision``."""
        ...

    def send_changes(self, batch: ChangeBatch) -> None:
        """Send the changes up to and including ``batch.revision``."""
        ...

    def send_bookmark(self, revision: int) -> None:
        """Notify the client that there are no further changes up to ``revision``."""
        ...


class WatchOptions(msgspec.Struct, frozen=True, kw_only=True):
    # Whether a drain waits for the client's confirmation, and not only for the delivery.
    confirms: bool = False

    # Asks the client to confirm a revision that was sent, if it confirms only on request.
    send_request: Callable[[int], None] | None = None

    # Whether the client may have obtained its start revision from another node of this cluster.
    may_be_ahead: bool = False

    # A test for the identities that a change may name as its author, or None to name none.
    sees_by: Callable[[str], bool] | None = None
    # The services to include in snapshots when watching all services. Empty means no filter.
    only: Collection[ServiceName] = ()

    # Whether the reader is a cache or an index, which must receive each change without delay.
    is_internal: bool = False

    # Whether the client's cache contains instances from remote sites.
    holds_other_sites: bool = False

    # A predicate that returns True if the client may see a service. The predicate is evaluated for
    # every change. A site-qualified name such as `orders.b` can later resolve to a different
    # service, which the client may not be allowed to see.
    shows: Callable[[ServiceName], bool] = lambda _: True


# Not a Struct, whose fields take over twice as long to assign. Every delivery assigns `sent`.
@dataclass(slots=True, eq=False, repr=False)
class Watcher:
    """The state of one watch. ``drains`` explains its four revisions."""

    service: str
    reader: Reader

    _: KW_ONLY

    # True if the watcher acknowledges the revisions that it has applied. Otherwise a revision is
    # considered applied as soon as it has been sent.
    confirms: bool

    # Asks the client to confirm a revision, or is None if the client cannot be asked.
    send_request: Callable[[int], None] | None
    # A test for the authors that the watcher may see, or None if it may see none.
    sees_by: Callable[[str], bool] | None
    # The services to include in snapshots when watching all services. Empty means no filter.
    only: Collection[str]

    # Whether the reader is a cache or an index in this process, and not a client.
    is_internal: bool

    sent: int = 0  # The revision up to which the reader has been sent all changes.
    awaited: int = 0  # The highest revision for which a drain has waited.
    requested: int = 0  # The highest revision that the client was asked to confirm.
    seen: int = 0  # The highest confirmed revision. The client has usually applied later ones too.

    is_active: bool = True

    # Whether new batches are skipped until `Watches` brings the watcher up to date.
    is_lagging: bool = False

    # Whether the client has lost its connection, and may keep calling the same instances.
    is_dropped: bool = False

    def deliver(self, batch: ChangeBatch) -> None:
        """Send the part of a batch that the watcher may see."""
        self.sent = batch.revision
        batch = batch.anonymous if self.sees_by is None else batch.with_authors(self.sees_by)
        self.reader.send_changes(batch)

    def request_confirmation(self) -> None:
        """Ask the client to confirm the last revision that was sent, unless it has been asked."""
        if self.send_request is not None and self.requested < self.sent and not self.is_lagging:
            self.requested = self.sent
            self.send_request(self.sent)
