"""Tests for the endpoints of the Eureka API."""

import asyncio
import gzip
import json
import random
import xml.etree.ElementTree as ElementTree
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.direct import DirectClient, count_iterations, mounted_api
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Attach, DropCheck, PutCheck, Register
from waypost._compat.eureka.app import EurekaApi
from waypost.model import Instance

JSON = {"accept": "application/json"}
INSTANCE: dict[str, Any] = {
    "instanceId": "10.0.0.1:orders:8080",
    "hostName": "orders.example",
    "app": "ORDERS",
    "ipAddr": "10.0.0.1",
    "status": "UP",
    "port": {"$": 8080, "@enabled": "true"},
    "securePort": {"$": 8443, "@enabled": "false"},
    "countryId": 1,
    "dataCenterInfo": {
        "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
        "name": "MyOwn",
    },
    "leaseInfo": {"renewalIntervalInSecs": 5, "durationInSecs": 20},
    "metadata": {"management.port": "8081", "zone": "a"},
    "homePageUrl": "http://orders.example:8080/",
    "vipAddress": "orders,shop",
    "secureVipAddress": "orders-tls",
    "lastDirtyTimestamp": "1700000000000",
}


def posted(**changes: Any) -> bytes:
    return json.dumps({"instance": {**INSTANCE, **changes}}).encode()


async def register(server: LocalServer, **changes: Any) -> None:
    await server.request("/eureka/apps/ORDERS", 204, method="POST", content=posted(**changes))


async def shown(server: LocalServer, path: str = "apps/ORDERS/10.0.0.1:orders:8080") -> Any:
    return (await server.request(f"/eureka/{path}", headers=JSON)).json()["instance"]


async def status(server: LocalServer) -> tuple[str, str]:
    result = await shown(server)
    return result["status"], result["overriddenstatus"]


async def applications(server: LocalServer, path: str = "apps") -> Any:
    return (await server.request(f"/eureka/{path}", headers=JSON)).json()["applications"]


INSTANCE_PATH = "/eureka/apps/ORDERS/10.0.0.1:orders:8080"


async def test_registration_gets_204_without_a_body(server: LocalServer) -> None:
    response = await server.request("/eureka/apps/ORDERS", 204, method="POST", content=posted())

    assert response.content == b""


async def test_registered_instance_is_returned_unchanged(server: LocalServer) -> None:
    await register(server)

    result = await shown(server)
    lease = result.pop("leaseInfo")
    assert {key: result[key] for key in INSTANCE if key != "leaseInfo"} == {
        key: value for key, value in INSTANCE.items() if key != "leaseInfo"
    }
    assert (lease["renewalIntervalInSecs"], lease["durationInSecs"]) == (5, 20)


async def test_registration_is_visible_in_the_rest_api(server: LocalServer) -> None:
    await register(server)

    (instance,) = (await server.request("/api/v1/services/orders")).json()["instances"]
    assert instance["id"] == "10.0.0.1:orders:8080"
    assert (instance["host"], instance["port"]) == ("10.0.0.1", 8080)
    assert (instance["zone"], instance["health"]) == ("a", "passing")
    assert instance["meta"]["management.port"] == "8081"
    assert instance["meta"]["eureka.hostName"] == "orders.example"


async def test_instance_of_another_api_has_eureka_fields(server: LocalServer) -> None:
    await server.register(
        "team-a/billing",
        "b-1",
        zone="b",
        version="2",
        tags=("x", "y"),
        weight=3.0,
        node="rack-1",
        meta={"k": "v"},
        ports={"secure": 8443, "metrics": 9100},
    )

    result = await shown(server, "apps/BILLING.SERVICE.TEAM-A.NS/b-1")
    assert result["app"] == "BILLING.SERVICE.TEAM-A.NS"
    assert (result["instanceId"], result["hostName"], result["ipAddr"]) == (
        "b-1",
        "10.0.0.1",
        "10.0.0.1",
    )
    assert result["port"] == {"$": 8000, "@enabled": "true"}
    assert result["securePort"] == {"$": 8443, "@enabled": "true"}
    assert result["vipAddress"] == "billing.service.team-a.ns"
    assert result["homePageUrl"] == "http://10.0.0.1:8000/"
    assert result["metadata"] == {
        "k": "v",
        "port.secure": "8443",
        "port.metrics": "9100",
        "tags": "x,y",
        "zone": "b",
        "version": "2",
        "node": "rack-1",
        "weight": "3",
    }
    assert result["dataCenterInfo"]["name"] == "MyOwn"
    assert result["leaseInfo"]["durationInSecs"] == 90


async def test_xml_is_the_default_format(server: LocalServer) -> None:
    await register(server, metadata={"a_b": "1", "management.port": "8081"})

    for headers in ({}, {"accept": "*/*"}, {"accept": "application/xml"}):
        response = await server.request("/eureka/apps", headers=headers)
        assert response.headers["content-type"].startswith("application/xml")
        root = ElementTree.fromstring(response.text)
        assert root.tag == "applications"
        assert root.findtext("apps__hashcode") == "UP_1_"
        (instance,) = root.findall("application/instance")
        port = instance.find("port")
        assert port is not None
        assert (port.text, port.attrib) == ("8080", {"enabled": "true"})
        center = instance.find("dataCenterInfo")
        assert center is not None
        assert center.attrib["class"].startswith("com.netflix.appinfo.")
        assert instance.findtext("metadata/a__b") == "1"
        assert instance.findtext("metadata/management.port") == "8081"


async def test_empty_registry_is_an_empty_list_in_both_formats(server: LocalServer) -> None:
    result = await applications(server)
    assert result["application"] == []
    assert result["apps__hashcode"] == ""
    root = ElementTree.fromstring((await server.request("/eureka/v2/apps/")).text)
    assert root.findall("application") == []


async def test_xml_registration_equals_json_registration(server: LocalServer) -> None:
    await register(server)
    as_xml = (await server.request(INSTANCE_PATH)).text
    await server.request(INSTANCE_PATH, method="DELETE")

    await server.request("/eureka/apps/ORDERS", 204, method="POST", content=as_xml)

    assert ElementTree.fromstring((await server.request(INSTANCE_PATH)).text).findtext(
        "hostName"
    ) == ("orders.example")
    result = await shown(server)
    assert result["metadata"] == INSTANCE["metadata"]
    assert result["lastDirtyTimestamp"] == INSTANCE["lastDirtyTimestamp"]


@pytest.mark.parametrize("root", ["/eureka", "/eureka/v2"])
@pytest.mark.parametrize("end", ["", "/"])
async def test_paths_accept_both_roots_and_a_trailing_slash(
    server: LocalServer, root: str, end: str
) -> None:
    await register(server)
    for path in (
        "apps",
        "apps/delta",
        "apps/orders",
        "apps/Orders/10.0.0.1:orders:8080",
        "instances/10.0.0.1:orders:8080",
        "vips/shop",
        "svips/orders-tls",
    ):
        response = await server.request(f"{root}/{path}{end}")
        assert "orders.example" in response.text


async def test_unknown_resource_gets_404_with_a_message(server: LocalServer) -> None:
    await register(server)
    for method, path in (
        ("GET", "apps/BILLING"),
        ("GET", "apps/ORDERS/x"),
        ("GET", "instances/x"),
        ("DELETE", "apps/ORDERS/x"),
        ("PUT", "apps/ORDERS/x/status?value=UP"),
        ("DELETE", "apps/ORDERS/x/status"),
        ("PUT", "apps/ORDERS/x/metadata?k=v"),
        ("GET", "nothing"),
        ("GET", ""),
    ):
        response = await server.request(f"/eureka/{path}", 404, method=method)
        assert response.text.strip()


async def test_unsupported_resource_gets_501(server: LocalServer) -> None:
    await server.request("/eureka/peerreplication/batch/", 501, method="POST")
    await server.request("/eureka/v2/asg/orders/status?value=DISABLED", 501, method="PUT")
    await server.request("/eureka/status", 501)


async def test_disabled_api_gets_501() -> None:
    async with running_server(apis=()) as server:
        assert "--with eureka" in (await server.request("/eureka/apps/ORDERS", 501)).text


async def test_heartbeat_with_newer_timestamp_gets_404(
    server: LocalServer,
) -> None:
    await register(server)

    await server.request(INSTANCE_PATH, method="PUT")
    await server.request(
        f"{INSTANCE_PATH}?status=UP&lastDirtyTimestamp=1700000000000", method="PUT"
    )
    await server.request(f"{INSTANCE_PATH}?lastDirtyTimestamp=1600000000000", method="PUT")
    await server.request(f"{INSTANCE_PATH}?lastDirtyTimestamp=nonsense", method="PUT")
    await server.request(
        f"{INSTANCE_PATH}?status=UP&lastDirtyTimestamp=1700000000001", 404, method="PUT"
    )


async def test_heartbeat_that_denies_a_passing_status_gets_404(server: LocalServer) -> None:
    await register(server)
    await server.request(f"{INSTANCE_PATH}?status=DOWN", 404, method="PUT")

    await register(server, status="DOWN")
    await server.request(f"{INSTANCE_PATH}?status=DOWN", method="PUT")


async def test_heartbeat_for_unknown_instance_gets_empty_404(server: LocalServer) -> None:
    await register(server)
    for path in ("apps/ORDERS/x", "apps/BILLING/x?status=UP", "apps/ORDERS/x?lastDirtyTimestamp=9"):
        response = await server.request(f"/eureka/{path}", 404, method="PUT")
        assert not response.content
        assert response.headers["x-waypost-error"].startswith("unknown-")


async def test_superseded_client_cannot_change_its_successor(
    server: LocalServer,
) -> None:
    await register(server)
    newer = Instance("orders", "10.0.0.1:orders:8080", "10.0.0.1", 8081)
    commands = [Attach("native", "local", 60_000, 60_000), Register(newer, "native")]
    await server.registry.write(commands)

    await server.request(
        f"{INSTANCE_PATH}?status=UP&lastDirtyTimestamp=1700000000000", method="PUT"
    )
    await server.request(INSTANCE_PATH, method="DELETE")

    assert server.registry.unfiltered.record("orders", newer.id).instance.port == 8081


@pytest.mark.virtual_time
async def test_instance_expires_without_heartbeats(server: LocalServer) -> None:
    await register(
        server,
        hostName="127.0.0.1",
        ipAddr="127.0.0.1",
        port={"$": 1, "@enabled": "true"},
        leaseInfo={"durationInSecs": 1},
    )

    await wait_until(lambda: not server.node.catalog.service("orders"), "the lease has expired")
    assert (await applications(server))["application"] == []
    await server.request(INSTANCE_PATH, 404, method="PUT")


async def test_lease_lasts_twice_its_duration(server: LocalServer) -> None:
    for duration_s in (1, 90, 604_800, 2**31 - 1):
        await register(server, leaseInfo={"durationInSecs": duration_s})

        record = server.registry.unfiltered.record("orders", "10.0.0.1:orders:8080")
        session = server.registry.unfiltered.catalog.sessions.find(record.session)
        assert session is not None
        assert session.ttl_ms == 2_000 * duration_s
        assert (await shown(server))["leaseInfo"]["durationInSecs"] == duration_s
        await server.request(INSTANCE_PATH, method="PUT")


@pytest.mark.parametrize(
    ("ports", "port"),
    [
        ({"port": 0}, 1),
        ({"port": {"$": 0, "@enabled": "true"}, "securePort": {"$": 0, "@enabled": "true"}}, 1),
        (
            {"port": {"$": 0, "@enabled": "false"}, "securePort": {"$": 8443, "@enabled": "true"}},
            8443,
        ),
    ],
)
async def test_instance_may_have_no_port(
    server: LocalServer, ports: dict[str, Any], port: int
) -> None:
    await register(server, **ports)

    result = await shown(server)
    assert result["port"]["$"] == 0
    (instance,) = (await server.request("/api/v1/services/orders")).json()["instances"]
    assert instance["port"] == port


async def test_unknown_vip_is_an_empty_list(server: LocalServer) -> None:
    for path in ("vips/orders", "svips/orders-tls"):
        await register(server)
        assert (await applications(server, path))["apps__hashcode"] == "UP_1_"
        await server.request(INSTANCE_PATH, method="DELETE")

        assert (await applications(server, path))["application"] == []
        root = ElementTree.fromstring((await server.request(f"/eureka/{path}")).text)
        assert (root.tag, root.findall("application")) == ("applications", [])


async def test_canceled_instance_is_removed(server: LocalServer) -> None:
    await register(server)

    await server.request(INSTANCE_PATH, method="DELETE")

    await server.request(INSTANCE_PATH, 404)
    await server.request(INSTANCE_PATH, 404, method="DELETE")


@pytest.mark.slow
async def test_status_round_trips_through_health(server: LocalServer) -> None:
    for own_status, health in (
        ("DOWN", "critical"),
        ("STARTING", "starting"),
        ("UP", "passing"),
        ("UNKNOWN", "critical"),
        ("OUT_OF_SERVICE", "draining"),
        ("UP", "passing"),
    ):
        await register(server, status=own_status)
        assert await status(server) == (own_status, "UNKNOWN")
        result = await server.request("/api/v1/services/orders?health=any")
        assert result.json()["instances"][0]["health"] == health


@pytest.mark.parametrize("override", ["OUT_OF_SERVICE", "DOWN", "STARTING"])
async def test_override_outlives_heartbeats_and_registrations(
    server: LocalServer, override: str
) -> None:
    await register(server)

    await server.request(
        f"{INSTANCE_PATH}/status?value={override}&lastDirtyTimestamp=1", method="PUT"
    )

    assert await status(server) == (override, override)
    await server.request(INSTANCE_PATH, method="PUT")
    assert await status(server) == (override, override)
    await register(server, lastDirtyTimestamp="1700000000009")
    assert await status(server) == (override, override)
    assert (await applications(server))["apps__hashcode"] == f"{override}_1_"


async def test_override_to_up_restores_an_instance(server: LocalServer) -> None:
    await register(server)
    await server.request(f"{INSTANCE_PATH}/status?value=OUT_OF_SERVICE", method="PUT")

    await server.request(f"{INSTANCE_PATH}/status?value=UP", method="PUT")

    assert await status(server) == ("UP", "UP")
    await register(server, status="OUT_OF_SERVICE")
    assert await status(server) == ("UP", "UP")
    await register(server, status="DOWN")
    assert await status(server) == ("DOWN", "UP")


async def test_removed_override_leaves_unknown_until_registration(
    server: LocalServer,
) -> None:
    await register(server)
    await server.request(f"{INSTANCE_PATH}/status?value=DOWN", method="PUT")

    await server.request(f"{INSTANCE_PATH}/status", method="DELETE")

    assert await status(server) == ("UNKNOWN", "UNKNOWN")
    await server.request(INSTANCE_PATH, 404, method="PUT")
    await register(server)
    await server.request(INSTANCE_PATH, method="PUT")
    assert await status(server) == ("UP", "UNKNOWN")


@pytest.mark.parametrize("own_status", ["UP", "STARTING", "OUT_OF_SERVICE"])
@pytest.mark.parametrize("value", ["", "?value=DOWN"])
async def test_removing_a_missing_override_changes_nothing(
    server: LocalServer, own_status: str, value: str
) -> None:
    await register(server, status=own_status)

    await server.request(f"{INSTANCE_PATH}/status{value}", method="DELETE")

    assert await status(server) == (own_status, "UNKNOWN")
    await server.request(INSTANCE_PATH, method="PUT")
    await server.request("/eureka/apps/ORDERS/missing/status", 404, method="DELETE")


async def test_override_removal_can_set_a_status(server: LocalServer) -> None:
    await register(server)
    await server.request(f"{INSTANCE_PATH}/status?value=OUT_OF_SERVICE", method="PUT")

    await server.request(f"{INSTANCE_PATH}/status?value=UP", method="DELETE")

    assert await status(server) == ("UP", "UNKNOWN")
    await server.request(INSTANCE_PATH, method="PUT")


async def test_drain_appears_as_out_of_service_override(server: LocalServer) -> None:
    await register(server)

    await server.registry.drain("orders", "10.0.0.1:orders:8080", 100)

    assert await status(server) == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")
    await register(server)
    assert await status(server) == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")


async def test_failing_check_does_not_change_the_override(server: LocalServer) -> None:
    await register(server)
    await server.request(f"{INSTANCE_PATH}/status?value=STARTING", method="PUT")
    check = PutCheck("orders", "10.0.0.1:orders:8080", "", Check("c", kind="manual"), "critical")
    await server.registry.write([check])

    assert await status(server) == ("DOWN", "STARTING")
    await register(server)
    await server.request(f"{INSTANCE_PATH}/metadata?a=b", method="PUT")
    await server.registry.write([DropCheck("orders", "10.0.0.1:orders:8080", "", "c")])
    assert await status(server) == ("STARTING", "STARTING")


async def test_metadata_update_is_merged(server: LocalServer) -> None:
    await register(server)

    await server.request(f"{INSTANCE_PATH}/metadata?zone=b&weight=3&eureka.x=1", method="PUT")

    assert (await shown(server))["metadata"] == {
        "management.port": "8081",
        "zone": "b",
        "weight": "3",
        "eureka.x": "1",
    }
    assert (await shown(server))["vipAddress"] == "orders,shop"
    await server.request(INSTANCE_PATH, method="PUT")


async def test_catalog_override_outlives_registrations_until_removed(server: LocalServer) -> None:
    await register(server, instanceId="a")
    path = "/api/v1/services/orders/instances/a/drain"
    await server.request(path, method="PUT")
    await register(server, instanceId="a")
    assert server.node.catalog.services.record(("orders", "a")).health == "draining"
    await server.request(path, method="DELETE")
    assert server.node.catalog.services.record(("orders", "a")).health == "passing"


async def test_delta_lists_added_modified_and_deleted_instances(server: LocalServer) -> None:
    for name in ("a", "b", "c"):
        await register(server, instanceId=name)
    catalog = server.node.catalog
    catalog.now_ms += 200_000

    await server.request("/eureka/apps/ORDERS/b/status?value=DOWN", method="PUT")
    await server.request("/eureka/apps/ORDERS/c", method="DELETE")
    await register(server, instanceId="d")
    await register(server, instanceId="e")
    await server.request("/eureka/apps/ORDERS/e", method="DELETE")

    result = await applications(server, "apps/delta")
    assert result["apps__hashcode"] == "DOWN_1_UP_2_"
    assert result["versions__delta"] == str(catalog.revision)
    (app,) = result["application"]
    assert {each["instanceId"]: each["actionType"] for each in app["instance"]} == {
        "b": "MODIFIED",
        "c": "DELETED",
        "d": "ADDED",
        "e": "DELETED",
    }


async def test_delta_without_history_adds_every_instance(server: LocalServer) -> None:
    await register(server, instanceId="a")
    catalog = server.node.catalog
    catalog.history.begin_after(catalog.revision, catalog.now_ms)

    result = await applications(server, "apps/delta")

    (app,) = result["application"]
    assert [(each["instanceId"], each["actionType"]) for each in app["instance"]] == [
        ("a", "ADDED")
    ]
    assert result["apps__hashcode"] == "UP_1_"


async def test_zero_weight_appears_as_out_of_service(server: LocalServer) -> None:
    await server.register("orders", "a")
    await server.register("orders", "b", weight=0.0)

    result = {each["instanceId"]: each["status"] for each in await instances(server)}

    assert result == {"a": "UP", "b": "OUT_OF_SERVICE"}


async def instances(server: LocalServer) -> list[Any]:
    (app,) = (await applications(server))["application"]
    return app["instance"]  # type: ignore[no-any-return]


async def test_response_is_gzipped_on_request(server: LocalServer) -> None:
    await register(server)
    await register(server, instanceId="a")
    plain = await applications(server)

    for path in ("apps", "apps/delta"):
        response = await server.request(
            f"/eureka/{path}", headers={**JSON, "accept-encoding": "gzip, deflate"}
        )
        assert response.headers["content-encoding"] == "gzip"
        if path == "apps":
            assert response.json()["applications"] == plain
    await register(server, instanceId="b")
    response = await server.request("/eureka/apps", headers={**JSON, "accept-encoding": "gzip"})
    assert response.json()["applications"]["apps__hashcode"] == "UP_3_"


@pytest.mark.slow
async def test_gzip_body_is_accepted_within_the_size_limit(server: LocalServer) -> None:
    headers = {"content-encoding": "gzip"}
    path = "/eureka/apps/ORDERS"
    await server.request(path, 204, method="POST", content=gzip.compress(posted()), headers=headers)

    bomb = gzip.compress(b" " * (8 << 20))
    await server.request(path, 413, method="POST", content=bomb, headers=headers)
    await server.request(path, 400, method="POST", content=gzip.compress(b"x")[:9], headers=headers)
    await server.request(path, 400, method="POST", content=b"no gzip", headers=headers)
    await server.request(path, 400, method="POST", content=b"x", headers={"content-encoding": "br"})


BOMB = b"""<!DOCTYPE x [<!ENTITY a "aaaaaaaaaa"><!ENTITY b "&a;&a;&a;&a;&a;&a;&a;&a;&a;&a;">]>
<instance><app>&b;</app></instance>"""
FILE = b'<!DOCTYPE x [<!ENTITY a SYSTEM "file:///etc/passwd">]><instance><app>&a;</app></instance>'


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "body is empty"),
        (b"  \n", "body is empty"),
        (b"{", "instance"),
        (b"[]", "instance"),
        (b"{}", "instance"),
        (b'{"instance": []}', "instance"),
        (b'{"instance": {}}', "dataCenterInfo"),
        (b"\xff\xfe", "body"),
        (b"[" * 10_000, "body"),
        (b"<", "not valid XML"),
        (b"<other/>", "must be <instance>"),
        (b"<instance/>", "dataCenterInfo"),
        (b"<instance><a></instance>", "not valid XML"),
        (b"<instance>" + b"<a>" * 50, "levels deep"),
        (b"<instance>" + b"<a/>" * 2_000, "elements"),
        (b'<?xml version="1.0" encoding="klingon"?><instance/>', "cannot be decoded"),
        (BOMB, "Document type"),
        (FILE, "Document type"),
        (posted(instanceId="", hostName=""), "Missing instanceId"),
        (posted(hostName=""), "Missing hostname"),
        (posted(ipAddr=None), "Missing ip address"),
        (posted(app=""), "Missing appName"),
        (posted(app="BILLING"), "Mismatched appName"),
        (posted(dataCenterInfo=None), "Missing dataCenterInfo"),
        (posted(dataCenterInfo={}), "Missing dataCenterInfo Name"),
        (posted(dataCenterInfo="MyOwn"), "dataCenterInfo"),
        (posted(status="WELL"), "Invalid status. 'WELL'"),
        (posted(overriddenstatus=7), "overriddenstatus"),
        (posted(port={"$": 70_000}), "port must be between 0 and 65535, but it is 70000"),
        (posted(port={"$": "x"}), "port"),
        (posted(port=[8080]), "port"),
        (posted(port={"$": 1, "@enabled": "yes"}), "must be true or false"),
        (posted(leaseInfo={"durationInSecs": "soon"}), "durationInSecs"),
        (posted(leaseInfo=[]), "leaseInfo"),
        (posted(metadata={"a": {"b": "c"}}), "metadata.a"),
        (posted(metadata={f"k{n}": "v" for n in range(70)}), "meta"),
        (posted(metadata={"a": "x" * 600}), "meta"),
        (posted(ipAddr="not a host"), "host"),
        (posted(instanceId="\u00e9" * 60), "instanceId"),
        (posted(lastDirtyTimestamp="yesterday"), "lastDirtyTimestamp"),
        (posted(countryId=1.5), "countryId"),
    ],
)
async def test_invalid_registration_is_rejected_with_a_reason(
    server: LocalServer, body: bytes, message: str
) -> None:
    response = await server.request("/eureka/apps/ORDERS", 400, method="POST", content=body)

    assert message in response.text
    assert (await applications(server))["application"] == []


@pytest.mark.parametrize(
    ("method", "path", "status", "message"),
    [
        ("PUT", "apps/MY%0AAPP/x", 400, "app"),
        ("GET", "apps/A%09B", 400, "app"),
        ("PUT", f"{INSTANCE_PATH[8:]}/status?value=WELL", 400, "value"),
        ("PUT", f"{INSTANCE_PATH[8:]}/status", 400, "value"),
        ("DELETE", f"{INSTANCE_PATH[8:]}/status?value=WELL", 400, "value"),
        ("PUT", f"{INSTANCE_PATH[8:]}/metadata?a%0Ab=v", 400, "meta"),
        ("GET", "apps/ORDERS/%ff", 400, "UTF-8"),
        ("GET", "apps/ORDERS/%zz", 400, "hexadecimal"),
        ("PATCH", "apps", 405, "GET, HEAD"),
        ("PUT", "apps/ORDERS", 405, "GET, HEAD, POST"),
        ("POST", "vips/x", 405, "GET, HEAD"),
    ],
)
async def test_invalid_request_is_rejected_with_a_reason(
    server: LocalServer, method: str, path: str, status: int, message: str
) -> None:
    await register(server)

    response = await server.request(f"/eureka/{path}", status, method=method)

    assert message in response.text


async def test_cross_origin_write_gets_403(server: LocalServer) -> None:
    await server.request(
        "/eureka/apps/ORDERS",
        403,
        method="POST",
        content=posted(),
        headers={"origin": "http://evil.example"},
    )


@pytest.mark.slow
async def test_ids_outside_the_waypost_alphabet_round_trip(server: LocalServer) -> None:
    for instance_id, path in (
        ("a/b c", "a%2Fb%20c"),
        ("[::1]:orders:80", "[::1]:orders:80"),
        ("_x", "_x"),
        ("h\u00f6st", "h%C3%B6st"),
        ("eureka:a@2Fb", "eureka:a@2Fb"),
        ("user@host", "user@host"),
    ):
        await register(server, instanceId=instance_id)
        await server.request(f"/eureka/apps/ORDERS/{path}", method="PUT")
        assert (await shown(server, f"apps/ORDERS/{path}"))["instanceId"] == instance_id
        assert (await shown(server, f"instances/{path}"))["instanceId"] == instance_id
        await server.request(f"/eureka/apps/ORDERS/{path}", method="DELETE")


async def test_invalid_foreign_metadata_does_not_break_listings(server: LocalServer) -> None:
    nonsense = {
        f"eureka.{key}": "nonsense"
        for key in (
            "hostName",
            "port",
            "securePort",
            "countryId",
            "renewalIntervalInSecs",
            "lastDirtyTimestamp",
            "isCoordinatingDiscoveryServer",
            "dataCenterInfo.class",
            "unknown",
        )
    }
    await server.register("orders", "a", meta={**nonsense, "x": "\x00\ud7ff\ufffe<&>\r\n"})
    await server.registry.set_health("orders", "a", "critical", "override: nonsense")

    assert len(await instances(server)) == 1
    ElementTree.fromstring((await server.request("/eureka/apps")).text)
    await server.request("/eureka/apps/ORDERS/a?lastDirtyTimestamp=5", method="PUT")


@pytest.mark.slow
async def test_long_list_yields_to_the_event_loop(server: LocalServer) -> None:
    for service in range(20):
        await asyncio.gather(*(server.register(f"s{service}", f"o-{n}") for n in range(20)))

    listed, iterations = await count_iterations(server, "/eureka/apps")

    assert len(listed["applications"]["application"]) == 20
    assert iterations >= 200


@pytest.mark.slow
async def test_corrupted_body_causes_no_internal_error(server: LocalServer) -> None:
    rng = random.Random(4)
    await register(server)
    as_xml = (await server.request(INSTANCE_PATH)).content
    for _ in range(400):
        body = bytearray(rng.choice((posted(), as_xml)))
        for _ in range(rng.randrange(1, 6)):
            at = rng.randrange(len(body))
            match rng.randrange(4):
                case 0:
                    body[at] = rng.randrange(256)
                case 1:
                    del body[at : at + rng.randrange(1, 20)]
                case 2:
                    body[at:at] = bytes(body[at : at + 30])
                case _:
                    body[at:at] = rng.choice((b"null", b"{}", b"[", b"<a>", b"&x;", b"-1", b'"'))
        response = await server.client.post("/eureka/apps/ORDERS", content=bytes(body))
        assert response.status_code in (204, 400), (bytes(body), response.text)
        assert response.status_code == 204 or response.text.strip()
    await applications(server)
    ElementTree.fromstring((await server.request("/eureka/apps")).text)


async def test_older_registration_does_not_replace_a_newer_one(server: LocalServer) -> None:
    await register(server, lastDirtyTimestamp="2000")

    await register(server, lastDirtyTimestamp="1000", status="STARTING", ipAddr="10.0.0.2")
    result = await shown(server)
    assert (result["status"], result["ipAddr"]) == ("UP", "10.0.0.1")

    await register(server, lastDirtyTimestamp="2000", status="DOWN")
    assert (await shown(server))["status"] == "DOWN"


async def test_registration_is_canceled_if_its_client_leaves_before_its_turn(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, stored, may_store = EurekaApi._store_unless_older, list[Instance](), asyncio.Event()

    async def slow_store(api: EurekaApi, instance: Instance, *more: Any) -> None:
        stored.append(instance)
        await may_store.wait()
        await store(api, instance, *more)

    monkeypatch.setattr(EurekaApi, "_store_unless_older", slow_store)
    first = asyncio.create_task(register(server))
    await wait_until(lambda: len(stored) == 1)
    reader, writer = await asyncio.open_connection(*server.host_and_port("http"))
    head = b"POST /eureka/apps/ORDERS HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    writer.write(head % len(posted()) + posted())
    await applications(server)  # The node has read the second registration by now.
    writer.transport.abort()
    await reader.read()
    await wait_until(lambda: len(server.registry.connection_tracker.present) == 2)

    may_store.set()
    await first
    await register(server)

    assert len(stored) == 2


async def test_newest_of_concurrent_registrations_wins(server: LocalServer) -> None:
    api = mounted_api(server, "eureka")
    # Without sockets, both requests reach the handler before either is written.
    bodies = [posted(lastDirtyTimestamp=dirty) for dirty in ("2000", "1000")]
    responses = await asyncio.gather(
        *(DirectClient(api).request("POST", "/eureka/apps/ORDERS", body=body) for body in bodies)
    )

    assert [status for status, _ in responses] == [204, 204]
    assert (await shown(server))["lastDirtyTimestamp"] == "2000"
