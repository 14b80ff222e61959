"""Tests for the health checks that a provider passes to ``register``."""

import asyncio

import pytest

import waypost
from tests.support.ports import free_port
from tests.support.replicas import replicas
from waypost._base.protocol.health_checks import Check as Declared
from waypost._client.provider.check import Check, complete_checks
from waypost.errors import Invalid


def at(host: str, port: int) -> waypost.Instance:
    return waypost.Instance("orders", "a", host, port)


def targets_of(*checks: Check, host: str = "10.0.0.1") -> list[tuple[str, str, str]]:
    return [(each.id, each.kind, each.target) for each in complete_checks(checks, at(host, 8080))]


def test_relative_check_target_uses_the_instance_host_and_port() -> None:
    assert targets_of(
        Check(http="/health"),
        Check(http=":9000/health"),
        Check(http="https://example.org/x"),
        Check(tcp=True),
        Check(tcp=":9001", id="admin"),
        Check(grpc=True),
        Check(grpc="/orders"),
        Check(grpc=":9002/orders"),
        Check(grpc="10.0.0.9:1/orders"),
    ) == [
        ("http", "http", "http://10.0.0.1:8080/health"),
        ("http-2", "http", "http://10.0.0.1:9000/health"),
        ("http-3", "http", "https://example.org/x"),
        ("tcp", "tcp", "10.0.0.1:8080"),
        ("admin", "tcp", "10.0.0.1:9001"),
        ("grpc", "grpc", "10.0.0.1:8080"),
        ("grpc-2", "grpc", "10.0.0.1:8080/orders"),
        ("grpc-3", "grpc", "10.0.0.1:9002/orders"),
        ("grpc-4", "grpc", "10.0.0.9:1/orders"),
    ]
    assert targets_of(Check(http="/", tls=True), host="::1") == [
        ("http", "http", "https://[::1]:8080/")
    ]


@pytest.mark.parametrize(("host", "name"), [("10.0.0.1", "orders"), ("a.invalid", "a.invalid")])
def test_check_has_the_destination_of_a_call(host: str, name: str) -> None:
    instance = waypost.Instance("orders", "a", host, 443, ports={"https": 443, "grpcs": 9})
    given = Check(http="/"), Check(grpc=True), Check(http="/", headers={"Host": "own"})

    http, grpc, own, plain = complete_checks((*given, Check(http=":80/")), instance)

    assert (http.target, http.headers) == (f"https://{host}:443/", {"host": "orders.waypost"})
    assert (grpc.target, grpc.tls) == (f"{host}:9", True)
    assert http.tls_server_name == grpc.tls_server_name == "orders.waypost"
    assert (plain.target, plain.headers) == (f"http://{host}:80/", {"host": name})
    assert own.headers == {"Host": "own"}


@pytest.mark.slow
async def test_check_follows_a_redirect_to_the_service_name(address: str) -> None:
    async with (
        replicas("http://c4.invalid/health/", count=1) as servers,
        waypost.connect(address, cache_dir=None, namespace="team") as registry,
        registry.register("c4.invalid", port=servers.ports[0], checks=[Check(http="/health")]),
    ):
        async for change in registry.watch("c4.invalid"):
            if change.record.health != "starting":
                break
        (state,) = (await registry.checks("c4.invalid")).checks

    assert "get /health/ " in state.output
    assert "host: c4.invalid" in state.output


def test_check_is_converted_with_all_fields_in_milliseconds() -> None:
    check = Check(
        http="/health",
        interval=2.5,
        timeout=0.5,
        method="HEAD",
        headers={"x-token": "t"},
        body="b",
        tls_skip_verify=True,
        up_after=1,
        down_after=3,
        deregister_after=60,
        id="page",
    )
    assert complete_checks([check], at("10.0.0.1", 80)) == (
        Declared(
            "page",
            kind="http",
            target="http://10.0.0.1:80/health",
            interval_ms=2_500,
            timeout_ms=500,
            method="HEAD",
            headers={"x-token": "t", "host": "orders"},
            body="b",
            tls_skip_verify=True,
            up_after=1,
            down_after=3,
            deregister_after_ms=60_000,
        ),
    )
    assert complete_checks([Check(tcp=True, tls=True)], at("h", 1))[0].tls


@pytest.mark.parametrize(
    ("checks", "field"),
    [
        ([Check()], "check"),
        ([Check(http="/", tcp=True)], "check"),
        ([Check(http="health")], "check.target"),
        ([Check(tcp=True, interval=0.2)], "check.interval"),
        ([Check(tcp=True, id="a"), Check(http="/", id="a")], "check.id"),
    ],
)
async def test_invalid_check_is_rejected_before_any_request(
    checks: list[Check], field: str
) -> None:
    async with waypost.connect("127.0.0.1:1", cache_dir=None) as registry:
        with pytest.raises(Invalid) as refused:
            registry.register("orders", port=8080, checks=checks)
        assert refused.value.field == field


async def test_instance_is_starting_until_its_check_passes(address: str) -> None:
    server = await asyncio.start_server(lambda r, w: w.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with waypost.connect(address, cache_dir=None) as registry, server:
        watch = registry.watch("c1")
        check = Check(tcp=True, interval=1, timeout=60)
        async with registry.register("c1", port=port, checks=[check]):
            received: list[tuple[str, str]] = []
            async for change in watch:
                received.append((change.kind, change.record.health))
                if change.record.health == "passing":
                    break
            assert received in (
                [("up", "starting"), ("changed", "passing")],
                [("up", "passing")],  # The first probe preceded the watch's snapshot.
            )
        assert (await registry.resolve("c1", health="any")).instances == ()


def test_update_replaces_or_removes_the_checks(address: str) -> None:
    with waypost.connect(address, cache_dir=None) as registry:
        dead = Check(tcp=True)
        with registry.register(
            "c2", port=free_port(), host="127.0.0.1", checks=[dead]
        ) as registration:
            (record,) = registry.resolve("c2", health="any").records
            assert record.why.startswith("check 'tcp' ")
            registration.update(weight=3)
            assert registry.resolve("c2").instances == ()
            registration.update(checks=[Check(tcp=True, id="port")])
            (record,) = registry.resolve("c2", health="any").records
            assert record.why.startswith("check 'port' ")

            registration.update(checks=[])

            (record,) = registry.resolve("c2").records
            assert (record.health, record.instance.weight) == ("passing", 3)


def test_service_provider_accepts_checks(address: str) -> None:
    with waypost.ServiceRegistry(address) as registry:
        url = f"http://127.0.0.1:{free_port()}"
        with waypost.ServiceProvider("c3", url, registry, checks=[Check(http="/health")]):
            assert registry.get_services("c3") == []
