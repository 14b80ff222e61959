"""Fakes that record the results of writes and the events of watches."""

from waypost._base.protocol.native.commands import Outcome
from waypost._server.catalog.rows import Records
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost.errors import WaypostError


class RecordingOwner:
    """An owner that remembers the outcomes of its writes."""

    def __init__(self) -> None:
        self.responses: list[tuple[int, int, list[Outcome]]] = []
        self.errors: list[tuple[int, WaypostError]] = []

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self.responses.append((request_id, revision, outcomes))

    def failed(self, request_id: int, error: WaypostError) -> None:
        self.errors.append((request_id, error))


class Reader:
    """A watch reader that applies its events to a view, as a client does."""

    def __init__(self) -> None:
        self.is_slow = False
        self.view: dict[tuple[str, str], str] = {}
        self.revisions: list[int] = []
        self.notifications = 0
        self.rerouted: list[str] = []

    def send_snapshot(self, revision: int, records: Records) -> None:
        self.notifications += 1
        self.view = {(r.instance.service, r.instance.id): r.instance.version for r in records}
        self.revisions.append(revision)

    def send_changes(self, batch: ChangeBatch) -> None:
        self.notifications += 1
        self.rerouted += batch.rerouted
        for change in batch.changes:
            instance = change.record.instance
            if change.kind == "down":
                self.view.pop((instance.service, instance.id), None)
            else:
                self.view[instance.service, instance.id] = instance.version
        self.revisions.append(batch.revision)

    def send_bookmark(self, revision: int) -> None:
        self.revisions.append(revision)
