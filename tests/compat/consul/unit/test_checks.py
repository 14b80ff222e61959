"""Tests for health checks that are registered through the Consul API and run by Waypost."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._base.protocol.check_validation import validate_check
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import PutCheck
from waypost.errors import Invalid

REGISTER = "/v1/agent/service/register"


async def check_with(server: LocalServer, check_id: str, status: str, output: str = "") -> Any:
    """Wait until a check has a status and its output contains a text, and return the check."""

    async def matching() -> Any:
        check = (await server.request("/v1/agent/checks")).json()[check_id]
        return check["Status"] == status and output in check["Output"] and check

    return await wait_until(matching, f"{check_id} is {status} with the output {output!r}")


@pytest.mark.parametrize("service_id", ["web", ""], ids=["service", "node"])
@pytest.mark.grants("operate")
async def test_service_with_a_critical_check_is_never_published_as_passing(
    server: LocalServer, service_id: str
) -> None:
    body = {
        "Node": "m-1",
        "Address": "127.0.0.1",
        "Service": {"Service": "web", "Port": 80},
        "Check": {"CheckID": "c", "ServiceID": service_id, "Status": "critical"},
    }
    await server.request("/v1/catalog/register", method="PUT", json=body)

    changes = server.registry.unfiltered.catalog.since("web", 0)
    assert [(each.kind, each.record.health) for each in changes] == [("up", "critical")]


async def test_unrenewed_ttl_check_becomes_critical(server: LocalServer) -> None:
    body = {"Name": "web", "Port": 80, "Check": {"TTL": "100ms", "Status": "passing"}}
    await server.request(REGISTER, method="PUT", json=body)

    shown = await check_with(server, "service:web", "critical")

    assert shown["Output"].startswith("TTL expired")
    assert (await server.request("/v1/health/service/web?passing")).json() == []

    async def is_passing_after_renewal() -> bool:
        await server.request("/v1/agent/check/pass/service:web", method="PUT")
        return await passing(server, "web") == ["web"]

    # On a busy machine, the TTL can expire again between the two requests.
    await wait_until(is_passing_after_renewal, "the renewed check is passing")


async def test_http_and_tcp_checks_are_probed(server: LocalServer) -> None:
    url = f"http://{server.http_address}/"
    body = {
        "Name": "web",
        "Port": 80,
        "Checks": [
            {"CheckID": "page", "HTTP": url, "Interval": "1s", "Timeout": "5s"},
            {"CheckID": "none", "HTTP": f"{url}nothing", "Interval": "1s", "Timeout": "5s"},
            {"CheckID": "port", "TCP": server.http_address, "Interval": "1s"},
        ],
    }
    await server.request(REGISTER, method="PUT", json=body)

    shown = await check_with(server, "page", "passing")
    assert "200" in shown["Output"]
    await check_with(server, "port", "passing")
    await check_with(server, "none", "critical", "404")


@pytest.mark.grants("operate")
async def test_alias_check_mirrors_its_service(server: LocalServer) -> None:
    web = {"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}
    await server.request(REGISTER, method="PUT", json=web)
    side = {"Name": "side", "Port": 81, "Check": {"CheckID": "as-web", "AliasService": "web"}}
    await server.request(REGISTER, method="PUT", json=side)

    await check_with(server, "as-web", "passing")
    await server.request("/v1/agent/check/fail/service:web", method="PUT")
    await check_with(server, "as-web", "critical")
    await server.request("/v1/agent/check/pass/service:web", method="PUT")
    await check_with(server, "as-web", "passing")
    await server.request("/v1/agent/maintenance?enable=true", method="PUT")
    await server.request("/v1/agent/check/warn/service:web", method="PUT")
    await check_with(server, "as-web", "warning")  # The alias ignores the shared node check.


SCRIPT = {
    "Name": "job",
    "Check": {"CheckID": "c", "Args": ["sh", "-c", "echo 7"], "Interval": "1s"},
}


@pytest.mark.slow
@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
@pytest.mark.open_registry("A secured node takes scripts only on its Unix socket.")
async def test_script_check_runs_if_scripts_are_enabled(server: LocalServer) -> None:
    await server.request(REGISTER, method="PUT", json=SCRIPT)

    shown = await check_with(server, "c", "passing")
    assert (shown["Type"], shown["Interval"], shown["Output"]) == ("script", "1s", "7\n")
    assert "sh" not in str(shown["Definition"])
    by_name = {"ID": "d", "Name": "d", "ScriptArgs": ["sh", "-c", "exit 1"], "Interval": "1s"}
    await server.request("/v1/agent/check/register", method="PUT", json=by_name)
    await check_with(server, "d", "warning")


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
@pytest.mark.open_registry("A secured node takes scripts only on its Unix socket.")
async def test_invalid_script_check_is_rejected(server: LocalServer) -> None:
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
async def test_script_from_a_browser_or_proxy_is_rejected(server: LocalServer) -> None:
    for header in (
        {"Origin": f"http://{server.http_address}"},  # A page could use DNS rebinding.
        {"X-Forwarded-For": "10.0.0.7"},
        {"Forwarded": "for=10.0.0.7"},
        {"Via": "1.1 proxy"},
    ):
        response = await server.request(REGISTER, 400, method="PUT", json=SCRIPT, headers=header)
        assert "--check-scripts" in response.text
    assert (await server.request("/v1/agent/services")).json() == {}


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_probe_cannot_register_a_script_with_its_own_node(server: LocalServer) -> None:
    url = f"http://{server.http_address}{REGISTER}"
    probe = {
        "CheckID": "probe",
        "HTTP": url,
        "Method": "PUT",
        "Body": json.dumps(SCRIPT),
        "Header": {"Waypost-Probe": [""]},
        "Interval": "1s",
    }
    await server.request(REGISTER, method="PUT", json={"Name": "web", "Port": 80, "Check": probe})

    await check_with(server, "probe", "critical", "--check-scripts")
    assert list((await server.request("/v1/agent/services")).json()) == ["web"]
    for name in ("Transfer-Encoding", "content-length", "Connection"):
        probe["Header"] = {name: ["chunked"]}  # This would allow a second request in the body.
        body = {"Name": "web", "Port": 80, "Check": probe}
        await server.request(REGISTER, method="PUT", json=body)
        (state,) = server.registry.unfiltered.catalog.checks.own(("web", "web"))
        assert state.check.headers == {}, "only the prober may set the framing headers"


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_other_apis_reject_script_checks(server: LocalServer) -> None:
    await server.register("job", "job")
    path, name = "/api/v1/services/job/instances/job/checks/c", server.registry.unfiltered.name
    response = await server.request(path, 400, method="PUT", json={"kind": "script"})
    assert "kind" in response.text
    check = Check("c", kind="script", args=("true",), runs_on=name)
    with pytest.raises(Invalid, match="only through the Consul API"):
        await server.features.checks.put("job", "job", check)
    with pytest.raises(Invalid, match="only through the Consul API"):
        validate_check(msgspec.structs.replace(check, kind="ttl", ttl_ms=1_000))


@pytest.mark.slow
@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_script_of_another_node_is_not_run(server: LocalServer, tmp_path: Path) -> None:
    await server.register("job", "job", node=server.registry.unfiltered.name)
    theirs = Check("c", kind="script", args=("true",), runs_on="elsewhere", interval_ms=1_000)
    runs = tmp_path / "runs"
    args = ("sh", "-c", 'echo >> "$0"', str(runs))
    own = msgspec.structs.replace(theirs, id="own", args=args, runs_on=server.node.name)
    await server.registry.write([PutCheck("job", "job", "", each) for each in (theirs, own)])

    await check_with(server, "own", "passing")
    await wait_until(lambda: len(runs.read_text()) >= 3, "a whole interval has passed")
    shown = await check_with(server, "c", "critical")
    assert shown["Output"] == ""


async def test_script_is_rejected_by_default(server: LocalServer) -> None:
    response = await server.request(REGISTER, 400, method="PUT", json=SCRIPT)

    assert "--with consul --check-scripts" in response.text


async def passing(server: LocalServer, service: str) -> list[str]:
    entries = (await server.request(f"/v1/health/service/{service}?passing")).json()
    return [entry["Service"]["ID"] for entry in entries]


@pytest.mark.slow
async def test_reregistered_check_keeps_its_status(server: LocalServer) -> None:
    """Configuration management tools repeat a registration with its initial ``Status``."""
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
        assert await passing(server, "web") == [], "a failed check must stay critical"
        await server.request("/v1/agent/service/deregister/web", method="PUT")


@pytest.mark.grants("operate")
async def test_shared_check_id_moves_to_the_last_service(
    server: LocalServer,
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


@pytest.mark.grants("operate")
async def test_catalog_check_id_is_unique_per_node(server: LocalServer) -> None:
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


async def test_renamed_service_keeps_its_named_check(server: LocalServer) -> None:
    for name in ("old", "new"):
        check = {"CheckID": "c", "TTL": "1h"}
        body = {"Name": name, "ID": "one", "Port": 80, "Check": check}
        await server.request(REGISTER, method="PUT", json=body)
        if name == "old":
            await server.request("/v1/agent/check/pass/c", method="PUT")

    assert await passing(server, "new") == ["one"]
    assert await passing(server, "old") == []


@pytest.mark.slow
async def test_check_with_invalid_target_is_registered_as_critical(server: LocalServer) -> None:
    """Consul also accepts such a check, and gives the reason in its output."""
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
    body["Check"] = {"HTTP": f"http://{server.http_address}/", "Interval": "10s"}
    await server.request(REGISTER, method="PUT", json=body)
    await check_with(server, "service:web", "passing")


async def test_alias_may_name_a_service_that_registers_later(server: LocalServer) -> None:
    side = {"Name": "side", "Port": 81, "Check": {"CheckID": "as-web", "AliasService": "web"}}
    await server.request(REGISTER, method="PUT", json=side)
    await check_with(server, "as-web", "critical")
    await server.request(REGISTER, method="PUT", json={"Name": "web", "Port": 80})
    await check_with(server, "as-web", "passing")
