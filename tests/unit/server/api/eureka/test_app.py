import asyncio
import gzip
import json
import random
import xml.etree.ElementTree as ElementTree
from typing import Any

import pytest

from tests.unit.server.api.direct import DirectClient
from tests.unit.server.api.mounted import Mounted, mounted
from waypost._protocol.commands import Attach, DropCheck, PutCheck, Register
from waypost._protocol.health_checks import Check
from waypost._server.api.eureka.app import EurekaApi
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


async def register(server: Mounted, **changes: Any) -> None:
    await server.request("/eureka/apps/ORDERS", 204, method="POST", content=posted(**changes))


async def shown(server: Mounted, path: str = "apps/ORDERS/10.0.0.1:orders:8080") -> Any:
    return (await server.request(f"/eureka/{path}", headers=JSON)).json()["instance"]


async def status(server: Mounted) -> tuple[str, str]:
    found = await shown(server)
    return found["status"], found["overriddenstatus"]


async def applications(server: Mounted, path: str = "apps") -> Any:
    return (await server.request(f"/eureka/{path}", headers=JSON)).json()["applications"]


ONE = "/eureka/apps/ORDERS/10.0.0.1:orders:8080"


async def test_a_registration_is_answered_with_204_and_no_body(server: Mounted) -> None:
    response = await server.request("/eureka/apps/ORDERS", 204, method="POST", content=posted())

    assert response.content == b""


async def test_registered_instance_is_returned_unchanged(server: Mounted) -> None:
    await register(server)

    found = await shown(server)
    lease = found.pop("leaseInfo")
    assert {key: found[key] for key in INSTANCE if key != "leaseInfo"} == {
        key: value for key, value in INSTANCE.items() if key != "leaseInfo"
    }
    assert (lease["renewalIntervalInSecs"], lease["durationInSecs"]) == (5, 20)


async def test_a_registration_is_an_instance_at_every_other_api(server: Mounted) -> None:
    await register(server)

    (instance,) = (await server.request("/api/v1/services/orders")).json()["instances"]
    assert instance["id"] == "10.0.0.1:orders:8080"
    assert (instance["host"], instance["port"]) == ("10.0.0.1", 8080)
    assert (instance["zone"], instance["health"]) == ("a", "passing")
    assert instance["meta"]["management.port"] == "8081"
    assert instance["meta"]["eureka.hostName"] == "orders.example"


async def test_an_instance_of_another_api_looks_like_one_of_eureka(server: Mounted) -> None:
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

    found = await shown(server, "apps/BILLING.TEAM-A/b-1")
    assert found["app"] == "BILLING.TEAM-A"
    assert (found["instanceId"], found["hostName"], found["ipAddr"]) == (
        "b-1",
        "10.0.0.1",
        "10.0.0.1",
    )
    assert found["port"] == {"$": 8000, "@enabled": "true"}
    assert found["securePort"] == {"$": 8443, "@enabled": "true"}
    assert found["vipAddress"] == "billing.team-a"
    assert found["homePageUrl"] == "http://10.0.0.1:8000/"
    assert found["metadata"] == {
        "k": "v",
        "port.secure": "8443",
        "port.metrics": "9100",
        "tags": "x,y",
        "zone": "b",
        "version": "2",
        "node": "rack-1",
        "weight": "3",
    }
    assert found["dataCenterInfo"]["name"] == "MyOwn"
    assert found["leaseInfo"]["durationInSecs"] == 90


async def test_xml_is_the_answer_to_whoever_does_not_ask_for_json(server: Mounted) -> None:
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


async def test_an_empty_registry_is_an_empty_list_in_both_forms(server: Mounted) -> None:
    found = await applications(server)
    assert found["application"] == []
    assert found["apps__hashcode"] == ""
    root = ElementTree.fromstring((await server.request("/eureka/v2/apps/")).text)
    assert root.findall("application") == []


async def test_xml_registers_as_json_does(server: Mounted) -> None:
    await register(server)
    as_xml = (await server.request(ONE)).text
    await server.request(ONE, method="DELETE")

    await server.request("/eureka/apps/ORDERS", 204, method="POST", content=as_xml)

    assert ElementTree.fromstring((await server.request(ONE)).text).findtext("hostName") == (
        "orders.example"
    )
    found = await shown(server)
    assert found["metadata"] == INSTANCE["metadata"]
    assert found["lastDirtyTimestamp"] == INSTANCE["lastDirtyTimestamp"]


@pytest.mark.parametrize("root", ["/eureka", "/eureka/v2"])
@pytest.mark.parametrize("end", ["", "/"])
async def test_every_path_is_served_below_both_roots_and_with_a_slash_at_its_end(
    server: Mounted, root: str, end: str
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


async def test_unknown_resource_gets_404_with_a_message(server: Mounted) -> None:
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


async def test_unsupported_resource_gets_501(server: Mounted) -> None:
    await server.request("/eureka/peerreplication/batch/", 501, method="POST")
    await server.request("/eureka/v2/asg/orders/status?value=DISABLED", 501, method="PUT")
    await server.request("/eureka/status", 501)


async def test_disabled_api_does_not_look_like_a_missing_application() -> None:
    async with mounted(without={"eureka"}) as server:
        assert "--without eureka" in (await server.request("/eureka/apps/ORDERS", 501)).text


async def test_a_heartbeat_keeps_the_lease_and_says_when_to_register_again(
    server: Mounted,
) -> None:
    await register(server)

    await server.request(ONE, method="PUT")
    await server.request(f"{ONE}?status=UP&lastDirtyTimestamp=1700000000000", method="PUT")
    await server.request(f"{ONE}?lastDirtyTimestamp=1600000000000", method="PUT")
    await server.request(f"{ONE}?lastDirtyTimestamp=nonsense", method="PUT")
    await server.request(f"{ONE}?status=UP&lastDirtyTimestamp=1700000000001", 404, method="PUT")


async def test_a_heartbeat_of_what_is_unknown_is_404_without_a_body(server: Mounted) -> None:
    await register(server)
    for path in ("apps/ORDERS/x", "apps/BILLING/x?status=UP", "apps/ORDERS/x?lastDirtyTimestamp=9"):
        response = await server.request(f"/eureka/{path}", 404, method="PUT")
        assert not response.content
        assert response.headers["x-waypost-error"].startswith("unknown-")


async def test_a_copy_that_was_superseded_natively_neither_takes_its_id_back_nor_removes_it(
    server: Mounted,
) -> None:
    await register(server)
    newer = Instance("orders", "10.0.0.1:orders:8080", "10.0.0.1", 8081)
    commands = [Attach("native", "local", 60_000, 60_000), Register(newer, "native")]
    await server.registry.write(commands)

    await server.request(f"{ONE}?status=UP&lastDirtyTimestamp=1700000000000", method="PUT")
    await server.request(ONE, method="DELETE")

    assert server.registry.unfiltered.record("orders", newer.id).instance.port == 8081


async def test_without_heartbeats_an_instance_goes(server: Mounted) -> None:
    await register(server, leaseInfo={"durationInSecs": 1})

    async with asyncio.timeout(10):
        while (await applications(server))["application"]:
            await asyncio.sleep(0.05)
    await server.request(ONE, 404, method="PUT")


async def test_a_lease_ends_after_twice_its_duration(server: Mounted) -> None:
    for duration_s in (1, 90, 604_800, 2**31 - 1):
        await register(server, leaseInfo={"durationInSecs": duration_s})

        record = server.registry.unfiltered.record("orders", "10.0.0.1:orders:8080")
        session = server.registry.unfiltered.catalog.sessions.find(record.session)
        assert session is not None
        assert session.ttl_ms == 2_000 * duration_s
        assert (await shown(server))["leaseInfo"]["durationInSecs"] == duration_s
        await server.request(ONE, method="PUT")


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
async def test_an_instance_need_not_have_a_port(
    server: Mounted, ports: dict[str, Any], port: int
) -> None:
    await register(server, **ports)

    found = await shown(server)
    assert found["port"]["$"] == 0
    (instance,) = (await server.request("/api/v1/services/orders")).json()["instances"]
    assert instance["port"] == port


async def test_an_address_that_nobody_has_is_an_empty_list(server: Mounted) -> None:
    for path in ("vips/orders", "svips/orders-tls"):
        await register(server)
        assert (await applications(server, path))["apps__hashcode"] == "UP_1_"
        await server.request(ONE, method="DELETE")

        assert (await applications(server, path))["application"] == []
        root = ElementTree.fromstring((await server.request(f"/eureka/{path}")).text)
        assert (root.tag, root.findall("application")) == ("applications", [])


async def test_a_cancelled_instance_is_gone(server: Mounted) -> None:
    await register(server)

    await server.request(ONE, method="DELETE")

    await server.request(ONE, 404)
    await server.request(ONE, 404, method="DELETE")


async def test_every_status_is_a_health_and_back(server: Mounted) -> None:
    for given, health in (
        ("DOWN", "critical"),
        ("STARTING", "starting"),
        ("UP", "passing"),
        ("UNKNOWN", "critical"),
        ("OUT_OF_SERVICE", "draining"),
        ("UP", "passing"),
    ):
        await register(server, status=given)
        assert await status(server) == (given, "UNKNOWN")
        found = await server.request("/api/v1/services/orders?health=any")
        assert found.json()["instances"][0]["health"] == health


@pytest.mark.parametrize("override", ["OUT_OF_SERVICE", "DOWN", "STARTING"])
async def test_an_override_outlives_heartbeats_and_registrations(
    server: Mounted, override: str
) -> None:
    await register(server)

    await server.request(f"{ONE}/status?value={override}&lastDirtyTimestamp=1", method="PUT")

    assert await status(server) == (override, override)
    await server.request(ONE, method="PUT")
    assert await status(server) == (override, override)
    await register(server, lastDirtyTimestamp="1700000000009")
    assert await status(server) == (override, override)
    assert (await applications(server))["apps__hashcode"] == f"{override}_1_"


async def test_an_override_to_up_brings_an_instance_back(server: Mounted) -> None:
    await register(server)
    await server.request(f"{ONE}/status?value=OUT_OF_SERVICE", method="PUT")

    await server.request(f"{ONE}/status?value=UP", method="PUT")

    assert await status(server) == ("UP", "UP")
    await register(server, status="OUT_OF_SERVICE")
    assert await status(server) == ("UP", "UP")
    await register(server, status="DOWN")
    assert await status(server) == ("DOWN", "UP")


async def test_without_its_override_an_instance_is_unknown_until_it_registers(
    server: Mounted,
) -> None:
    await register(server)
    await server.request(f"{ONE}/status?value=DOWN", method="PUT")

    await server.request(f"{ONE}/status", method="DELETE")

    assert await status(server) == ("UNKNOWN", "UNKNOWN")
    await server.request(ONE, 404, method="PUT")
    await register(server)
    await server.request(ONE, method="PUT")
    assert await status(server) == ("UP", "UNKNOWN")


@pytest.mark.parametrize("given", ["UP", "STARTING", "OUT_OF_SERVICE"])
@pytest.mark.parametrize("value", ["", "?value=DOWN"])
async def test_to_remove_an_override_that_is_not_there_changes_nothing(
    server: Mounted, given: str, value: str
) -> None:
    await register(server, status=given)

    await server.request(f"{ONE}/status{value}", method="DELETE")

    assert await status(server) == (given, "UNKNOWN")
    await server.request(ONE, method="PUT")
    await server.request("/eureka/apps/ORDERS/nobody/status", 404, method="DELETE")


async def test_an_override_may_be_removed_for_a_status(server: Mounted) -> None:
    await register(server)
    await server.request(f"{ONE}/status?value=OUT_OF_SERVICE", method="PUT")

    await server.request(f"{ONE}/status?value=UP", method="DELETE")

    assert await status(server) == ("UP", "UNKNOWN")
    await server.request(ONE, method="PUT")


async def test_a_drain_of_another_api_is_an_override_to_out_of_service(server: Mounted) -> None:
    await register(server)

    await server.registry.drain("orders", "10.0.0.1:orders:8080", 100)

    assert await status(server) == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")
    await register(server)
    assert await status(server) == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")


async def test_a_failing_check_neither_ends_an_override_nor_becomes_one(server: Mounted) -> None:
    await register(server)
    await server.request(f"{ONE}/status?value=STARTING", method="PUT")
    check = PutCheck("orders", "10.0.0.1:orders:8080", "", Check("c", kind="manual"), "critical")
    await server.registry.write([check])

    assert await status(server) == ("DOWN", "STARTING")
    await register(server)
    await server.request(f"{ONE}/metadata?a=b", method="PUT")
    await server.registry.write([DropCheck("orders", "10.0.0.1:orders:8080", "", "c")])
    assert await status(server) == ("STARTING", "STARTING")


async def test_metadata_is_added_to_what_there_is(server: Mounted) -> None:
    await register(server)

    await server.request(f"{ONE}/metadata?zone=b&weight=3&eureka.x=1", method="PUT")

    assert (await shown(server))["metadata"] == {
        "management.port": "8081",
        "zone": "b",
        "weight": "3",
        "eureka.x": "1",
    }
    assert (await shown(server))["vipAddress"] == "orders,shop"
    await server.request(ONE, method="PUT")


async def test_catalog_override_outlives_registrations_until_removed(server: Mounted) -> None:
    await register(server, instanceId="a")
    path = "/api/v1/services/orders/instances/a/override"
    await server.request(path, method="PUT", json={"enabled": False})
    await register(server, instanceId="a")
    assert server.server.node.catalog.services.record(("orders", "a")).health == "draining"
    await server.request(path, method="DELETE")
    assert server.server.node.catalog.services.record(("orders", "a")).health == "passing"


async def test_a_delta_tells_what_was_added_modified_and_deleted(server: Mounted) -> None:
    for name in ("a", "b", "c"):
        await register(server, instanceId=name)
    catalog = server.server.node.catalog
    catalog.now_ms += 200_000

    await server.request("/eureka/apps/ORDERS/b/status?value=DOWN", method="PUT")
    await server.request("/eureka/apps/ORDERS/c", method="DELETE")
    await register(server, instanceId="d")
    await register(server, instanceId="e")
    await server.request("/eureka/apps/ORDERS/e", method="DELETE")

    found = await applications(server, "apps/delta")
    assert found["apps__hashcode"] == "DOWN_1_UP_2_"
    assert found["versions__delta"] == str(catalog.revision)
    (app,) = found["application"]
    assert {one["instanceId"]: one["actionType"] for one in app["instance"]} == {
        "b": "MODIFIED",
        "c": "DELETED",
        "d": "ADDED",
        "e": "DELETED",
    }


async def test_a_delta_without_a_history_adds_everything(server: Mounted) -> None:
    await register(server, instanceId="a")
    catalog = server.server.node.catalog
    catalog.history.begin_after(catalog.revision, catalog.now_ms)

    found = await applications(server, "apps/delta")

    (app,) = found["application"]
    assert [(one["instanceId"], one["actionType"]) for one in app["instance"]] == [("a", "ADDED")]
    assert found["apps__hashcode"] == "UP_1_"


async def test_a_suspect_is_down_while_there_are_better_ones(server: Mounted) -> None:
    await server.register("orders", "a")
    await server.register("orders", "b", weight=0.0)

    found = {one["instanceId"]: one["status"] for one in await instances(server)}

    assert found == {"a": "UP", "b": "OUT_OF_SERVICE"}


async def instances(server: Mounted) -> list[Any]:
    (app,) = (await applications(server))["application"]
    return app["instance"]  # type: ignore[no-any-return]


async def test_response_is_gzipped_on_request(server: Mounted) -> None:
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


async def test_a_packed_body_is_read_and_no_bomb_is(server: Mounted) -> None:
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
async def test_a_registration_that_makes_no_sense_is_refused_with_the_reason(
    server: Mounted, body: bytes, message: str
) -> None:
    response = await server.request("/eureka/apps/ORDERS", 400, method="POST", content=body)

    assert message in response.text
    assert (await applications(server))["application"] == []


@pytest.mark.parametrize(
    ("method", "path", "status", "message"),
    [
        ("PUT", "apps/MY%0AAPP/x", 400, "app"),
        ("GET", "apps/A%09B", 400, "app"),
        ("PUT", f"{ONE[8:]}/status?value=WELL", 400, "value"),
        ("PUT", f"{ONE[8:]}/status", 400, "value"),
        ("DELETE", f"{ONE[8:]}/status?value=WELL", 400, "value"),
        ("PUT", f"{ONE[8:]}/metadata?a%0Ab=v", 400, "meta"),
        ("GET", "apps/ORDERS/%ff", 400, "UTF-8"),
        ("GET", "apps/ORDERS/%zz", 400, "hexadecimal"),
        ("PATCH", "apps", 405, "GET, HEAD"),
        ("PUT", "apps/ORDERS", 405, "GET, HEAD, POST"),
        ("POST", "vips/x", 405, "GET, HEAD"),
    ],
)
async def test_invalid_request_is_rejected_with_a_reason(
    server: Mounted, method: str, path: str, status: int, message: str
) -> None:
    await register(server)

    response = await server.request(f"/eureka/{path}", status, method=method)

    assert message in response.text


async def test_a_page_of_another_site_changes_nothing(server: Mounted) -> None:
    await server.request(
        "/eureka/apps/ORDERS",
        403,
        method="POST",
        content=posted(),
        headers={"origin": "http://evil.example"},
    )


async def test_ids_outside_of_our_alphabet_are_served(server: Mounted) -> None:
    for given, path in (
        ("a/b c", "a%2Fb%20c"),
        ("[::1]:orders:80", "[::1]:orders:80"),
        ("_x", "_x"),
        ("h\u00f6st", "h%C3%B6st"),
        ("eureka:a@2Fb", "eureka:a@2Fb"),
        ("user@host", "user@host"),
    ):
        await register(server, instanceId=given)
        await server.request(f"/eureka/apps/ORDERS/{path}", method="PUT")
        assert (await shown(server, f"apps/ORDERS/{path}"))["instanceId"] == given
        assert (await shown(server, f"instances/{path}"))["instanceId"] == given
        await server.request(f"/eureka/apps/ORDERS/{path}", method="DELETE")


async def test_invalid_metadata_from_other_apis_does_not_break_listings(server: Mounted) -> None:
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


async def test_others_have_their_turn_while_a_long_list_is_made(server: Mounted) -> None:
    for service in range(20):
        await asyncio.gather(*(server.register(f"s{service}", f"o-{n}") for n in range(20)))
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    task = asyncio.create_task(applications(server))
    counting = asyncio.create_task(other())
    assert len((await task)["application"]) == 20
    counting.cancel()
    assert turns > 4


async def test_no_body_however_broken_is_our_own_mistake(server: Mounted) -> None:
    rng = random.Random(4)
    await register(server)
    as_xml = (await server.request(ONE)).content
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


async def test_older_registration_does_not_replace_a_newer_one(server: Mounted) -> None:
    await register(server, lastDirtyTimestamp="2000")

    await register(server, lastDirtyTimestamp="1000", status="STARTING", ipAddr="10.0.0.2")
    found = await shown(server)
    assert (found["status"], found["ipAddr"]) == ("UP", "10.0.0.1")

    await register(server, lastDirtyTimestamp="2000", status="DOWN")
    assert (await shown(server))["status"] == "DOWN"


async def test_newest_of_concurrent_registrations_wins(server: Mounted) -> None:
    api = EurekaApi(server.features, server.registry.unfiltered)
    # Without sockets, both requests reach the handler before either is written.
    bodies = [posted(lastDirtyTimestamp=dirty) for dirty in ("2000", "1000")]
    responses = await asyncio.gather(
        *(DirectClient(api).request("POST", "/eureka/apps/ORDERS", body=body) for body in bodies)
    )

    assert [status for status, _ in responses] == [204, 204]
    assert (await shown(server))["lastDirtyTimestamp"] == "2000"
