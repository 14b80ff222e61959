"""Invalid requests get the same status codes and messages as in Consul."""

from typing import Any

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.tokens import ORDERS_TOKEN, enforce

REGISTER = "/v1/agent/service/register"
CHECK = "/v1/agent/check/register"


@pytest.mark.parametrize(
    ("path", "body", "status", "words"),
    [
        (REGISTER, {}, 400, "Missing service name"),
        (REGISTER, {"Name": "x", "Address": "0.0.0.0"}, 400, "Invalid service address"),
        (REGISTER, {"Name": "x", "Address": "::"}, 400, "Invalid service address"),
        (REGISTER, {"Name": "my\nshop"}, 400, "is not a valid service name"),
        (REGISTER, {"Name": "x", "Port": "80"}, 400, "Request decode failed"),
        (REGISTER, {"Name": "x", "Port": 70000}, 400, "not between 0 and 65535"),
        (REGISTER, {"Name": "x", "Weights": {"Passing": 0}}, 400, "Invalid Weights"),
        (REGISTER, {"Name": "x", "Kind": "connect-proxy"}, 400, "no service mesh"),
        (REGISTER, {"Name": "x", "Meta": {"k": "v" * 600}}, 400, "Invalid service: The metadata"),
        (REGISTER, {"Name": "x", "Check": {"TTL": "10"}}, 400, "missing unit in duration"),
        (REGISTER, {"Name": "x", "Check": {"HTTP": "http://x"}}, 400, "Interval must be > 0"),
        (REGISTER, {"Name": "x", "Check": {"Args": ["id"], "Interval": "1s"}}, 400, "scripts"),
        (REGISTER, {"Name": "x", "Check": {"UDP": "x:1", "Interval": "1s"}}, 400, "UDP"),
        (CHECK, {"TTL": "10s"}, 400, "Missing check name"),
        (CHECK, {"Name": "x"}, 400, "TTL must be > 0 for TTL checks"),
        (CHECK, {"Name": "x", "TTL": "1s", "Interval": "1s"}, 400, "cannot both"),
        (CHECK, {"Name": "x", "TTL": "1s", "Status": "fine"}, 400, "Bad check status"),
        (CHECK, {"Name": "x", "TTL": "1s", "ServiceID": "q"}, 404, 'ServiceID "q" does not exist'),
        ("/v1/agent/check/pass/x", None, 404, "Unknown check ID"),
        ("/v1/agent/check/update/x", {"Status": "fine"}, 400, "Invalid check status: 'fine'"),
        ("/v1/agent/check/deregister/x", None, 404, "Unknown check ID"),
        ("/v1/agent/service/deregister/x", None, 404, 'Unknown service ID "x". Ensure that'),
        ("/v1/agent/service/maintenance/x", None, 400, "Missing value for enable"),
        ("/v1/agent/service/maintenance/x?enable=so", None, 400, "Invalid value for ?enable"),
        ("/v1/agent/service/maintenance/x?enable=true", None, 404, "Unknown service ID"),
        ("/v1/agent/maintenance", None, 400, "Missing value for enable"),
        ("/v1/catalog/register", {"Address": "10.0.0.1"}, 400, "Must provide node"),
        ("/v1/catalog/register", {"Node": "n"}, 400, "Must provide address if SkipNodeUpdate"),
        ("/v1/catalog/register", {"Node": "n", "Address": "a", "ID": "7"}, 400, "Bad node ID"),
        (
            "/v1/catalog/register",
            {"Node": "n", "Address": "a", "Service": {"ID": "s"}},
            400,
            "Must provide service name (Service.Service) when service ID is provided",
        ),
        ("/v1/catalog/deregister", {}, 400, "Must provide node"),
        ("/v1/catalog/deregister", {"Node": "n", "Datacenter": "dc9"}, 500, "No path to"),
    ],
)
async def test_invalid_write_gets_consuls_error(
    server: LocalServer, path: str, body: Any, status: int, words: str
) -> None:
    response = await server.request(path, status, method="PUT", json=body)

    assert words in response.text
    assert response.headers["content-type"].startswith("text/plain")
    assert server.registry.unfiltered.catalog.services.instance_count == 0


@pytest.mark.parametrize(
    ("query", "status", "words"),
    [
        ("index=x", 400, "Invalid index"),
        ("index=-1", 400, "Invalid index"),
        ("wait=soon", 400, "Invalid wait time"),
        ("stale&consistent", 400, "Cannot specify ?stale with ?consistent"),
        ("cached&consistent", 400, "Cannot specify ?cached with ?consistent"),
        ("max_stale=old", 400, "Invalid max_stale value"),
        ("passing=maybe", 400, "Invalid value for ?passing"),
        ("dc=dc2", 500, "No path to datacenter"),
        ("dc=dc1&datacenter=dc2", 500, "No path to datacenter"),
        ("filter=Service.Nothing == 1", 400, 'Selector "Service.Nothing" is not valid'),
        ("filter=Service.ID ==", 400, "Failed to create boolean expression evaluator"),
    ],
)
async def test_invalid_read_gets_consuls_error(
    server: LocalServer, query: str, status: int, words: str
) -> None:
    assert words in (await server.request(f"/v1/health/service/web?{query}", status)).text


async def test_cached_read_reports_its_age(server: LocalServer) -> None:
    path = "/v1/health/service/web?cached"

    response = await server.request(path, headers={"cache-control": "max-age=5, must-revalidate"})
    assert (response.headers["x-cache"], response.headers["age"]) == ("HIT", "0")


@pytest.mark.grants("operate")
async def test_ttl_update_of_a_probed_check_is_rejected(server: LocalServer) -> None:
    check = {"Name": "x", "TCP": "127.0.0.1:1", "Interval": "1h"}
    await server.request(CHECK, method="PUT", json=check)

    response = await server.request("/v1/agent/check/pass/x", 500, method="PUT")

    assert response.text == 'CheckID "x" does not have associated TTL'


@pytest.mark.open_registry("It sends tokens that do not exist.")
async def test_open_registry_accepts_a_token_in_any_position(server: LocalServer) -> None:
    for options in (
        {"headers": {"x-consul-token": "t"}},
        {"headers": {"authorization": "Bearer t"}},
        {"params": {"token": "t"}},
    ):
        await server.request("/v1/catalog/services", **options)


async def test_cross_origin_write_gets_403(server: LocalServer) -> None:
    headers = {"origin": "http://evil.example"}

    await server.request(REGISTER, 403, method="PUT", json={"Name": "x"}, headers=headers)


async def test_fields_are_case_insensitive_and_unknown_ones_ignored(server: LocalServer) -> None:
    body = {
        "name": "web",
        "enable_tag_override": True,
        "TAGS": None,
        "Nonsense": {"a": 1},
        "tagged_addresses": {"Lan": {"address": "10.0.0.9", "PORT": 9}},
        "meta": {"Some_Key": "v"},
        "check": {"ttl": 10_000_000_000, "deregister_critical_service_after": "1m30s"},
    }
    await server.request(REGISTER, method="PUT", json=body)

    shown = (await server.request("/v1/agent/services")).json()["web"]
    assert shown["EnableTagOverride"] is True
    assert shown["TaggedAddresses"] == {"Lan": {"Address": "10.0.0.9", "Port": 9}}
    assert shown["Meta"] == {"Some_Key": "v"}
    check = (await server.request("/v1/agent/checks")).json()["service:web"]
    assert check["Definition"] == {"TTL": "10s", "DeregisterCriticalServiceAfter": "1m30s"}


@pytest.mark.parametrize("path", ["/v1/txn", "/v1/kv/state"])
async def test_oversized_body_error_matches_opentofu_and_vault(
    server: LocalServer, path: str
) -> None:
    response = await server.request(path, 413, method="PUT", content=bytes(1_100_000))

    assert "is too large" in response.text


async def test_access_errors_start_with_the_words_of_consul(server: LocalServer) -> None:
    await enforce(server)

    for token, status, words in (
        ("", 403, "Permission denied"),
        ("unknown", 403, "ACL not found"),
        (ORDERS_TOKEN, 403, "Permission denied"),
    ):
        response = await server.request("/v1/kv/a", status, headers={"x-consul-token": token})
        assert response.text.startswith(words)
