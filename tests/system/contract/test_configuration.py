"""A configuration and its source are replicated and durable on every engine."""

import asyncio
from pathlib import Path

from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import DURABLE, on
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.config import ServerConfig
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal


async def actions(server: Server, configuration: Apply) -> list[str]:
    request = ConfigurationRequest("apply", configuration)
    with using_principal(OperatorPrincipal(server.node.writes)):
        result = await server.features.apply.handle(request)
    return [each.action for each in result.changes]


@on(DURABLE)
async def test_configuration_survives_a_crash_and_a_restore(
    faulty: Cluster, service: str, tmp_path: Path
) -> None:
    wanted = Apply(
        service, {service: DeclaredService(min_instances=0)}, identities={service: Grants()}
    )
    assert await actions(faulty.up[faulty.names[0]], wanted) == ["add", "add"]

    await faulty.kill(*faulty.names)
    await faulty.start()
    for server in faulty.up.values():
        assert await actions(server, wanted) == ["keep", "keep"]

    server, file = faulty.up[faulty.names[-1]], tmp_path / "backup"
    file.write_bytes(b"".join((await server.registry.admin.backup("linearizable"))[1]))
    await asyncio.to_thread(restore, file, tmp_path / "data", name="r")
    node = NodeConfig(name="r", data_dir=str(tmp_path / "data"))
    restored = Server(ServerConfig(node=node, native_port=0, http_port=None))
    await restored.start()
    try:
        for each in server, restored:
            assert await actions(each, Apply(service, prunes=True)) == ["remove", "remove"]
    finally:
        await restored.stop()
