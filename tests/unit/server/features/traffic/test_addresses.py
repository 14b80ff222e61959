"""The lookup from an upstream's address to its instance and version."""

from tests.support.nodes import LocalServer, running_server
from waypost._server.features.traffic.gateway_reports import LEFT_MS, AddressIndexes
from waypost._server.runtime.chunking import at_once


def find(server: LocalServer, address: str, period_ms: int = 0) -> tuple[str, str] | None:
    return at_once(server.features.addresses.of("orders")).find(address, period_ms)


async def test_finds_every_spelling_and_port_within_the_service() -> None:
    async with running_server() as server:
        await server.register("orders", "a", version="1", host="127.1.0.1", ports={"grpc": 9000})
        await server.register("orders", "b", version="2", host="0:0::1")
        await server.register("orders", "c", version="2", host="Orders.invalid")
        await server.register("other", "x", version="9", host="127.1.0.1")
        await server.register("other", "y", version="9", host="127.1.0.2")
        for address in ("127.1.0.1:8000", "127.1.0.1:9000", "[::ffff:127.1.0.1]:8000"):
            assert find(server, address) == ("a", "1")
        assert find(server, "[::1]:8000") == ("b", "2")
        assert find(server, "orders.invalid:8000") == ("c", "2")
        for address in ("127.1.0.2:8000", "127.1.0.1:1", "orders", "", "unix:/run/orders"):
            assert find(server, address) is None


async def test_instance_is_found_for_a_while_after_it_left() -> None:
    async with running_server() as server:
        await server.register("orders", "a", version="1", host="127.1.0.1")
        await server.registry.deregister("orders", "a")
        assert find(server, "127.1.0.1:8000") == ("a", "1")
        await server.register("orders", "b", version="2", host="127.1.0.2")
        await server.registry.deregister("orders", "b")
        assert find(server, "127.1.0.2:8000") == ("b", "2")

        now_ms = server.node.catalog.now_ms
        addresses = AddressIndexes(lambda: server.node.catalog, lambda: now_ms)
        assert at_once(addresses.of("orders"))
        now_ms += LEFT_MS + 1
        addresses.tick()
        assert not at_once(addresses.of("orders"))


async def test_period_in_which_an_address_changed_its_version_counts_for_neither() -> None:
    async with running_server() as server:
        await server.register("orders", "a", version="1", host="127.1.0.1")
        assert find(server, "127.1.0.1:8000", 600_000) == ("a", "1")
        await server.register("orders", "a", version="2", host="127.1.0.1")
        assert find(server, "127.1.0.1:8000", 600_000) is None
        assert find(server, "127.1.0.1:8000") == ("a", "2")
        await server.register("orders", "b", version="3", host="127.1.0.1")
        assert find(server, "127.1.0.1:8000") is None
        await server.registry.deregister("orders", "b")
        assert find(server, "127.1.0.1:8000") == ("a", "2")


async def test_simultaneous_lookups_share_one_index_even_if_the_first_is_canceled() -> None:
    async with running_server() as server:
        for number in range(1, 4):
            await server.register("orders", f"i{number}", host=f"127.1.0.{number}")
        canceled, waiting = (server.features.addresses.of("orders") for _ in range(2))
        next(canceled)
        next(waiting)
        canceled.close()

        index = at_once(server.features.addresses.of("orders"))
        assert len(index) == 3
        assert at_once(waiting) is index
