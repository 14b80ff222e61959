"""The runs of workers and jobs are bounded, and their names are not those of services."""

import pytest

from tests.unit.server.catalog.feed import Feed
from waypost._base.protocol.native.commands import Apply, Attach, Detach, RecordRun, Register
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.native.programs import REPLICAS_MAX
from waypost._server.catalog.configuration.runs import ENDED_MAX, split_runs
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost.model import Instance

WORKER = Apply("git", workers={"mail": DeclaredWorker()})
JOB = Apply("git", jobs={"mail": DeclaredJob()})
SERVICE = Apply("git", {"mail": DeclaredService()})
REGISTER = Register(Instance("mail", "1", "127.0.0.1", 80))


def test_runs_are_bounded_survive_a_snapshot_and_end_with_the_declaration() -> None:
    feed = Feed()
    feed.refused(RecordRun("mail", "0", "m1", exit_code=0))
    feed.one(WORKER)
    feed.one(Attach("s", "a", 1_000, 0))
    outcomes = [feed.apply(RecordRun("mail", str(n), "m1", session="s"))[0] for n in range(150)]
    assert outcomes.count(0) == REPLICAS_MAX

    feed.one(Detach("s"))
    feed.one(RecordRun("mail", "last", "m2", exit_code=0))
    running, ended = split_runs(feed.catalog, "mail")
    assert (running, len(ended), ended[-1].id) == ([], ENDED_MAX, "last")
    loaded = load(dump(feed.catalog))
    assert (digest(loaded), split_runs(loaded, "mail")) == (digest(feed.catalog), ([], ended))

    feed.one(Apply("git", prunes=True))
    assert not feed.catalog.declarations.runs


@pytest.mark.parametrize(
    ("first", "second"),
    [(WORKER, SERVICE), (SERVICE, JOB), (JOB, WORKER), (REGISTER, WORKER), (JOB, REGISTER)],
)
def test_name_has_one_kind(first: Apply | Register, second: Apply | Register) -> None:
    feed = Feed()
    feed.one(first)
    feed.refused(second)
    if isinstance(first, Apply) and isinstance(second, Apply):
        feed.refused(Apply("other").with_entries(second.entries()))
        assert feed.one(Apply("git", prunes=True).with_entries(second.entries())) == 2
