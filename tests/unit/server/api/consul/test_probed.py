"""Tests for health checks that are registered through the Consul API and run by Waypost."""

import asyncio
import json
from typing import Any

import msgspec
import pytest

from tests.unit.server.api.mounted import Mounted
from waypost._protocol.commands import PutCheck
from waypost._protocol.health_checks import Check, validate_check
from waypost.errors import Invalid

REGISTER = "/v1/agent/service/register"


async def until_status(server: Mounted, check_id: str, status: str) -> dict[str, Any]:
    async with asyncio.timeout(20):
        while True:
            shown: dict[str, Any] = (await server.request("/v1/agent/checks")).json()[check_id]
            if shown["Status"] == status:
                return shown
            await asyncio.sleep(0.02)


async def test_a_ttl_that_nobody_renews_runs_out(server: Mounted) -> None:
    body = {"Name": "web", "Port": 80, "Check": {"TTL": "100ms", "Status": "passing"}}
    await server.request(REGISTER, method="PUT", json=body)

    shown = await until_status(server, "service:web", "critical")

    assert shown["Output"].startswith("TTL expired")
    assert (await server.request("/v1/health/service/web?passing")).json() == []
    await server.request("/v1/agent/check/pass/service:web", method="PUT")
    await until_status(server, "service:web", "passing")


async def test_an_http_check_is_made(server: Mounted) -> None:
    url = f"http://{server.server.http_address}/"
    body = {
        "Name": "web",
        "Port": 80,
        "Checks": [
            {"CheckID": "page", "HTTP": url, "Interval": "1s", "Timeout": "5s"},
            {"CheckID": "none", "HTTP": f"{url}nothing", "Interval": "1s", "Timeout": "5s"},
            {"CheckID": "port", "TCP": server.server.http_address, "Interval": "1s"},
        ],
    }
    await server.request(REGISTER, method="PUT", json=body)

    shown = await until_status(server, "page", "passing")
    assert "200" in shown["Output"]
    await until_status(server, "port", "passing")
    async with asyncio.timeout(20):
        while "404" not in (await until_status(server, "none", "critical"))["Output"]:
            await asyncio.sleep(0.05)


async def test_an_alias_is_as_the_service_that_it_names(server: Mounted) -> None:
    web = {"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}
    await server.request(REGISTER, method="PUT", json=web)
    side = {"Name": "side", "Port": 81, "Check": {"CheckID": "as-web", "AliasService": "web"}}
    await server.request(REGISTER, method="PUT", json=side)

    await until_status(server, "as-web", "passing")
    await server.request("/v1/agent/check/fail/service:web", method="PUT")
    await until_status(server, "as-web", "critical")
    await server.request("/v1/agent/check/pass/service:web", method="PUT")
    await until_status(server, "as-web", "passing")
    await server.request("/v1/agent/maintenance?enable=true", method="PUT")
    await server.request("/v1/agent/check/warn/service:web", method="PUT")
    await until_status(server, "as-web", "warning")  # the node's own check counts for both


SCRIPT = {
    "Name": "job",
    "Check": {"CheckID": "c", "Args": ["sh", "-c", "echo 7"], "Interval": "1s"},
}


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_a_script_is_run_where_the_node_was_told_to(server: Mounted) -> None:
    await server.request(REGISTER, method="PUT", json=SCRIPT)

    shown = await until_status(server, "c", "passing")
    assert (shown["Type"], shown["Interval"], shown["Output"]) == ("script", "1s", "7\n")
    assert "sh" not in str(shown["Definition"])
    by_name = {"ID": "d", "Name": "d", "ScriptArgs": ["sh", "-c", "exit 1"], "Interval": "1s"}
    await server.request("/v1/agent/check/register", method="PUT", json=by_name)
    await until_status(server, "d", "warning")


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_a_script_needs_an_interval_and_a_program(server: Mounted) -> None:
    for check, message in (
        ({"Args": ["true"]}, "Interval must be > 0"),
        ({"Args": [""], "Interval": "1s"}, "check.args"),
        ({"Args": ["x"] * 65, "Interval": "1s"}, "at most 64 entries (65 given)"),
        ({"Args": ["x\0"], "Interval": "1s"}, "check.args"),
        ({"Script": "true", "Interval": "1s"}, "Script is not supported"),
    ):
        body = {"Name": "job", "Check": check}
        response = await server.request(REGISTER, 400, method="PUT", json=body)
        assert message in response.text


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_a_script_is_taken_from_nobody_but_programs_on_the_machine(server: Mounted) -> None:
    for header in (
        {"Origin": f"http://{server.server.http_address}"},  # a page, perhaps by rebinding
        {"X-Forwarded-For": "10.0.0.7"},
        {"Forwarded": "for=10.0.0.7"},
        {"Via": "1.1 proxy"},
    ):
        response = await server.request(REGISTER, 400, method="PUT", json=SCRIPT, headers=header)
        assert "--check-scripts" in response.text
    assert (await server.request("/v1/agent/services")).json() == {}


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_no_probe_of_the_registry_itself_brings_it_a_script(server: Mounted) -> None:
    url = f"http://{server.server.http_address}{REGISTER}"
    probe = {
        "CheckID": "probe",
        "HTTP": url,
        "Method": "PUT",
        "Body": json.dumps(SCRIPT),
        "Header": {"Waypost-Probe": [""]},
        "Interval": "1s",
    }
    await server.request(REGISTER, method="PUT", json={"Name": "web", "Port": 80, "Check": probe})

    async with asyncio.timeout(20):
        while "--check-scripts" not in (await until_status(server, "probe", "critical"))["Output"]:
            await asyncio.sleep(0.05)
    assert list((await server.request("/v1/agent/services")).json()) == ["web"]
    for name in ("Transfer-Encoding", "content-length", "Connection"):
        probe["Header"] = {name: ["chunked"]}  # with a second request in the body
        body = {"Name": "web", "Port": 80, "Check": probe}
        await server.request(REGISTER, method="PUT", json=body)
        (state,) = server.registry.unfiltered.catalog.checks.own(("web", "web"))
        assert state.check.headers == {}, "how long a request is, the prober says"


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_no_other_api_takes_a_script(server: Mounted) -> None:
    await server.register("job", "job")
    path, name = "/api/v1/services/job/instances/job/checks/c", server.registry.unfiltered.name
    response = await server.request(path, 400, method="PUT", json={"kind": "script"})
    assert "kind" in response.text
    check = Check("c", kind="script", args=("true",), runs_on=name)
    with pytest.raises(Invalid, match="only through the Consul API"):
        await server.features.checks.put("job", "job", check)
    with pytest.raises(Invalid, match="only through the Consul API"):
        validate_check(msgspec.structs.replace(check, kind="ttl", ttl_ms=1_000))


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_a_script_of_another_node_is_left_to_that_one(server: Mounted) -> None:
    await server.register("job", "job", node=server.registry.unfiltered.name)
    theirs = Check("c", kind="script", args=("true",), runs_on="elsewhere", interval_ms=1_000)
    own = msgspec.structs.replace(theirs, id="own", runs_on=server.registry.unfiltered.name)
    await server.registry.write([PutCheck("job", "job", "", each) for each in (theirs, own)])

    await until_status(server, "own", "passing")
    await asyncio.sleep(1.2)  # longer than the interval
    shown = await until_status(server, "c", "critical")
    assert shown["Output"] == ""


async def test_a_node_that_was_not_told_to_takes_no_script(server: Mounted) -> None:
    response = await server.request(REGISTER, 400, method="PUT", json=SCRIPT)

    assert "started with --check-scripts" in response.text


async def passing(server: Mounted, service: str) -> list[str]:
    entries = (await server.request(f"/v1/health/service/{service}?passing")).json()
    return [entry["Service"]["ID"] for entry in entries]


async def test_a_check_that_is_registered_again_keeps_how_it_is(server: Mounted) -> None:
    """Configuration management does so every few minutes, with the ``Status`` of the first day."""
    for path, service in ((REGISTER, {}), ("/v1/agent/check/register", {"ServiceID": "web"})):
        await server.request(REGISTER, method="PUT", json={"Name": "web", "Port": 80})
        check = {"ID": "beat", "Name": "beat", "TTL": "1h", "Status": "critical", **service}
        body = check if service else {"Name": "web", "Port": 80, "Check": check}
        await server.request(path, method="PUT", json=body)
        assert await passing(server, "web") == []
        await server.request("/v1/agent/check/pass/beat?note=fine", method="PUT")

        await server.request(path, method="PUT", json=body)

        assert await passing(server, "web") == ["web"]
        shown = (await server.request("/v1/agent/checks")).json()["beat"]
        assert (shown["Status"], shown["Output"]) == ("passing", "fine")
        await server.request("/v1/agent/check/fail/beat", method="PUT")
        check["Status"] = "passing"
        await server.request(path, method="PUT", json=body)
        assert await passing(server, "web") == [], "a dead one does not come back to life"
        await server.request("/v1/agent/service/deregister/web", method="PUT")


async def test_of_several_services_with_one_check_id_the_last_has_it_and_each_gets_healthy(
    server: Mounted,
) -> None:
    for number in range(1, 4):
        check = {"CheckID": "alive", "TTL": "1h"}
        body = {"Name": "worker", "ID": f"w-{number}", "Port": 80, "Checks": [check, check]}
        await server.request(REGISTER, method="PUT", json=body)
        await server.request("/v1/agent/check/pass/alive", method="PUT")

    assert await passing(server, "worker") == ["w-1", "w-2", "w-3"]
    assert (await server.request("/v1/agent/checks")).json()["alive"]["ServiceID"] == "w-3"
    of_node = {"ID": "alive", "Name": "alive", "TTL": "1h"}
    await server.request("/v1/agent/check/register", method="PUT", json=of_node)
    shown = (await server.request("/v1/agent/checks")).json()["alive"]
    assert (shown["ServiceID"], shown["Status"]) == ("", "passing")


async def test_a_check_id_is_one_check_of_its_node_in_the_catalog_too(server: Mounted) -> None:
    node = {"Node": "m1", "Address": "10.0.0.1"}
    alive = {"CheckID": "alive", "Name": "alive", "Status": "critical"}
    for number in (1, 2):
        service = {"ID": f"w-{number}", "Service": "worker"}
        body = {**node, "Service": service, "Check": {**alive, "ServiceID": f"w-{number}"}}
        await server.request("/v1/catalog/register", method="PUT", json=body)
    assert await passing(server, "worker") == ["w-1"]

    body = {**node, "Check": {**alive, "Status": "passing"}}
    await server.request("/v1/catalog/register", method="PUT", json=body)
    assert await passing(server, "worker") == ["w-1", "w-2"]


async def test_a_service_that_gets_another_name_keeps_its_named_check(server: Mounted) -> None:
    for name in ("old", "new"):
        check = {"CheckID": "c", "TTL": "1h"}
        body = {"Name": name, "ID": "one", "Port": 80, "Check": check}
        await server.request(REGISTER, method="PUT", json=body)
        if name == "old":
            await server.request("/v1/agent/check/pass/c", method="PUT")

    assert await passing(server, "new") == ["one"]
    assert await passing(server, "old") == []


async def test_a_service_is_registered_though_its_check_can_never_pass(server: Mounted) -> None:
    """As in Consul, where such a check is critical, and says why."""
    for check in (
        {"HTTP": "localhost:8080/health", "Status": "passing"},
        {"HTTP": "/health"},
        {"HTTP": "http://${IP}:8080/"},
        {"TCP": "10.0.0.1"},
        {"GRPC": "dns:///10.0.0.1:80"},
    ):
        body = {"Name": "web", "Port": 80, "Check": {"Interval": "10s", **check}}
        for _ in range(2):
            await server.request(REGISTER, method="PUT", json=body)
            shown = (await server.request("/v1/agent/checks")).json()["service:web"]
            assert (shown["Status"], shown["Interval"]) == ("critical", "10s")
            assert "is not valid for a check of kind" in shown["Output"]
    body["Check"] = {"HTTP": f"http://{server.server.http_address}/", "Interval": "10s"}
    await server.request(REGISTER, method="PUT", json=body)
    await until_status(server, "service:web", "passing")


async def test_an_alias_may_name_a_service_that_is_still_to_come(server: Mounted) -> None:
    side = {"Name": "side", "Port": 81, "Check": {"CheckID": "as-web", "AliasService": "web"}}
    await server.request(REGISTER, method="PUT", json=side)
    await until_status(server, "as-web", "critical")
    await server.request(REGISTER, method="PUT", json={"Name": "web", "Port": 80})
    await until_status(server, "as-web", "passing")
