"""Test that a sync from Waypost's own Consul API does not copy the weights of a split."""

from tests.support.nodes import running_server
from waypost._server.sync.backends.consul import _decode_row, _decode_rows, _entry_of


async def test_consul_backend_ignores_split_weights() -> None:
    async with running_server() as server:
        await server.register("web", "a", version="1", weight=7)
        await server.register("web", "b", version="2", weight=3)
        await server.features.routing.set_split("web", {"1": 100})
        body = (await server.request("/v1/health/service/web")).content

    instances = [_entry_of(_decode_row(row)).instance for row in _decode_rows(body)]

    assert [(each.weight, each.meta) for each in instances] == [(7, {}), (3, {})]
