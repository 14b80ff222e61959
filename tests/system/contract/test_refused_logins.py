"""Every node reports the expired tokens that any node refuses, on every engine."""

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import PutIdentity, RevokeIdentity


async def test_every_node_reports_a_refusal_until_the_revocation(cluster: Cluster) -> None:
    registry = cluster.up[cluster.names[0]].registry

    def is_reported(name: str) -> bool:
        return any(each.kind == "LoginFailing" for each in cluster.status(name).problems)

    await registry.write([PutIdentity("locked-out", Grants(), bytes(32))])
    for note_refusal in registry.connection_tracker.on_expired_token:
        note_refusal("locked-out")
    await wait_until(lambda: all(map(is_reported, cluster.names)))

    await registry.write([RevokeIdentity("locked-out")])
    await wait_until(lambda: not any(map(is_reported, cluster.names)))
