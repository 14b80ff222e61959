"""Generate commands, and apply them as identities that have a small quota."""

from hypothesis import strategies as st

from waypost._base.protocol.access.identities import OPERATOR, Grants, Quota
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    LogBatch,
    Outcome,
    PutIdentity,
    Register,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost.model import Instance

QUOTA = Quota(instances=2, checks=2, bytes=12_000)
ids = st.sampled_from("xyz")
registrations = st.builds(
    lambda id_, session, size: Register(
        Instance("s", id_, "h", 1, tags=("t" * size,), node="n"), session
    ),
    ids,
    st.sampled_from(["", "x"]),
    st.sampled_from([1, 5_000]),
)
checks = ids.map(lambda id_: Check(id_, "ttl"))


def write(
    catalog: Catalog, name: str, *part: Command, quota: Quota | None = QUOTA
) -> list[Outcome]:
    generation = 0 if name == OPERATOR else catalog.identities.by_name[name].generation
    batch = LogBatch(1, [[ActFor(name, generation, quota=quota), *part]])
    return apply_entry(catalog, catalog.revision + 1, batch).outcomes[0]


def with_identities() -> Catalog:
    catalog = Catalog()
    write(catalog, OPERATOR, *(PutIdentity(name, Grants(), name.encode()) for name in "ab"))
    return catalog
