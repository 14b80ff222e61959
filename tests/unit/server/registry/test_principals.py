"""A principal's writes are authorized, and have the same effect on every node."""

import asyncio

import pytest

from tests.unit.server.registry.recorders import RecordingOwner
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    LogBatch,
    PutIdentity,
    Register,
    Secure,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import digest
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.writes.queue import WriteQueue
from waypost._server.registry.writes.replica import Replica
from waypost.errors import Denied
from waypost.model import Instance

PAY = Instance("pay", "1", "10.0.0.1", 80)


class SecuredNode:
    """A node whose identity ``pay`` may register only the service ``pay``."""

    def __init__(self) -> None:
        self.catalog = Catalog()
        allow = PutIdentity("pay", Grants(register=("pay",)), sha256_of("token"))
        apply_entry(self.catalog, 1, LogBatch(1, [[allow, Secure("fingerprint")]]))
        self.replica = Replica(self.catalog)
        self.writes = WriteQueue(
            self.replica, lambda: 0, lambda: 0, asyncio.get_running_loop(), lambda *_: False
        )
        self.writes.can_append = True
        self.pay = Principal(self.writes, sha256_of("token"))


async def test_leader_stores_the_values_that_followers_decode() -> None:
    leader, follower = SecuredNode(), SecuredNode()
    register = Register(Instance("pay", "1", "10.0.0.1", 80, weight=3))
    leader.pay.offer([register], RecordingOwner(), 1)

    batch_id, payload = leader.replica.seal(2)
    leader.replica.committed(2, payload, batch_id)
    follower.replica.committed(2, payload, 0)

    assert leader.catalog.rows("pay") == follower.catalog.rows("pay") != []
    assert digest(leader.catalog) == digest(follower.catalog)


@pytest.mark.parametrize(
    "command",
    [
        Attach("lease:orders/1", "a", 1_000, 1_000),
        Attach("lease:pay/orders/1", "a", 1_000, 1_000),
        Attach("pay/1", "a", 1_000, 1_000),
        Register(PAY, "lease:orders/1"),
        Register(PAY, "lease:pay/orders/1"),
        Register(PAY, "by:orders:session"),
        Register(Instance("pay", "1", "10.0.0.1", 80, meta={"eureka.vipAddress": "orders"})),
    ],
)
async def test_cached_permission_does_not_cover_other_services(command: Command) -> None:
    pay = SecuredNode().pay
    pay.require([Attach("lease:pay/1", "a", 1_000, 1_000), Register(PAY, "lease:pay/1")])

    with pytest.raises(Denied):
        pay.require([command])
