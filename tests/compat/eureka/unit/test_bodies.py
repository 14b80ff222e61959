"""Tests for converting instances between Eureka's JSON and XML and Waypost's own format."""

import re
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.odd_instances import INSTANCES
from waypost._compat.eureka.bodies import (
    SECURE_PORT,
    STATUSES,
    TEXTS,
    DataCenter,
    InstanceInfo,
    Port,
    class_of,
    fields_of,
    read_info,
)
from waypost._compat.eureka.instances import info_of_record as shown
from waypost._compat.eureka.instances import instance_of, ttl_ms_of
from waypost._compat.eureka.names import app_of, id_of, instance_id_of, service_of
from waypost._compat.eureka.statuses import health_of, health_with_override, override_of, status_of
from waypost._compat.eureka.xml import decode_name, element, encode_name, parse
from waypost.errors import Invalid
from waypost.model import (
    Instance,
    Record,
    validate_instance,
    validate_instance_id,
    validate_service,
)

pytestmark = pytest.mark.slow

# These characters survive XML, which normalizes line ends, and the parser, which strips spaces.
LETTERS = st.characters(
    blacklist_categories=("Cs", "Cc", "Zs", "Zl", "Zp", "Cn", "Co"), blacklist_characters="\x00"
)
TEXT = st.text(LETTERS, min_size=1, max_size=30)
NOT_IN_XML = "[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]"
KEYS = st.text(LETTERS, min_size=1, max_size=20).filter(
    lambda key: key.isprintable() and key not in ("@class", "class")
)
LABEL = st.from_regex(r"[a-z0-9](?:[a-z0-9-]{0,20}[a-z0-9])?", fullmatch=True)
SERVICES = st.one_of(LABEL, st.tuples(LABEL, LABEL).map("/".join))
PAIRS = st.dictionaries(KEYS, TEXT, max_size=5)
PORTS = st.tuples(
    st.builds(Port, st.integers(0, 65_535), st.booleans()),
    st.builds(Port, st.integers(0, 65_535), st.booleans()),
)

OWN_CLASS = ("com.netflix.appinfo.MyDataCenterInfo",)


@st.composite
def infos(draw: st.DrawFn) -> InstanceInfo:
    port, secure_port = draw(PORTS)
    center = draw(st.sampled_from(("MyOwn", "Amazon", "Netflix")))
    return InstanceInfo(
        app=app_of(draw(SERVICES)),
        instance_id=draw(st.text(LETTERS, min_size=1, max_size=8)),
        host_name=draw(TEXT),
        ip_addr=draw(st.sampled_from(("10.0.0.1", "::1", "host.example"))),
        status=draw(st.sampled_from(STATUSES)),
        port=port,
        secure_port=secure_port,
        country_id=draw(st.integers(0, 300)),
        data_center=DataCenter(
            center,
            draw(st.sampled_from((class_of(center), *OWN_CLASS[: center != "Amazon"]))),
            draw(PAIRS) if center == "Amazon" else {},
        ),
        renewal_s=draw(st.integers(1, 600)),
        duration_s=draw(st.integers(1, 2**31 - 1)),
        metadata=draw(st.one_of(PAIRS, PAIRS.map(lambda p: {f"eureka.{k}": p[k] for k in p}))),
        texts=draw(st.dictionaries(st.sampled_from(TEXTS), TEXT)),
        is_coordinating=draw(st.booleans()),
        dirty_ms=draw(st.integers(1, 2**45)),
    )


def refusal(read: Callable[[], object]) -> Invalid | None:
    try:
        read()
    except Invalid as error:
        return error
    return None


def by_json(info: InstanceInfo) -> InstanceInfo:
    fields: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(fields_of(info)))
    return read_info(fields)


def by_xml(info: InstanceInfo) -> InstanceInfo:
    text = element("instance", fields_of(info))
    ElementTree.fromstring(text)  # An independent parser accepts it too.
    root, fields = parse(text.encode())
    assert root == "instance"
    return read_info(fields)


@given(infos())
def test_info_round_trips_through_json(info: InstanceInfo) -> None:
    assert by_json(info) == info


@given(infos())
def test_info_round_trips_through_xml(info: InstanceInfo) -> None:
    assert by_xml(info) == info
    assert by_xml(by_json(info)) == info


@given(infos())
def test_info_round_trips_through_a_record(info: InstanceInfo) -> None:
    health, why, cause = health_of(info.status)
    record = Record(instance_of(info), health, 0, why, False, "lease", 1, cause=cause)

    status = status_of(record, is_resolvable=True)
    again = shown(record, status=status, override="UNKNOWN", ttl_ms=ttl_ms_of(info))
    assert again == info
    validate_instance(record.instance)


@given(
    st.builds(
        Instance,
        SERVICES,
        st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,20}", fullmatch=True),
        st.sampled_from(("10.0.0.1", "::1", "host.example")),
        st.integers(1, 65_535),
        weight=st.one_of(st.none(), st.floats(0, 100)),
        zone=TEXT,
        version=st.one_of(st.just(""), TEXT),
        tags=st.lists(TEXT, max_size=3).map(tuple),
        meta=st.dictionaries(st.one_of(KEYS, KEYS.map("eureka.".__add__)), st.text(max_size=9)),
        ports=st.dictionaries(TEXT, st.integers(1, 65_535), max_size=3),
    ),
    st.sampled_from(("starting", "passing", "warning", "critical", "draining")),
    st.booleans(),
)
def test_instance_of_any_api_encodes_in_both_formats(
    instance: Instance, health: Any, is_resolvable: bool
) -> None:
    record = Record(instance, health, 5, "override: ", False, "", 1)

    status = status_of(record, is_resolvable=is_resolvable)
    info = shown(record, status=status, override=override_of(record), ttl_ms=0)

    by_json(info)
    by_xml(info)
    assert info.app == app_of(instance.service)


@given(st.text(max_size=40))
def test_eureka_id_round_trips(instance_id: str) -> None:
    if refusal(lambda: id_of(instance_id)) is not None:
        assert len(instance_id.encode()) * 3 > 120
        return
    validate_instance_id(id_of(instance_id))
    assert instance_id_of(id_of(instance_id)) == instance_id


@given(st.from_regex(r"(eureka:)?[A-Za-z0-9][A-Za-z0-9._:@-]{0,20}(@[0-9A-F]{2})?", fullmatch=True))
def test_waypost_id_round_trips(own_id: str) -> None:
    assert id_of(instance_id_of(own_id)) == own_id


@given(SERVICES)
def test_service_round_trips_through_its_application(service: str) -> None:
    app = app_of(service)

    assert app == app.upper()
    assert service_of(app) == service_of(app.lower()) == service


@given(st.text(max_size=20))
def test_application_name_is_a_valid_service_or_rejected(app: str) -> None:
    refused = refusal(lambda: validate_service(service_of(app)))

    assert refused is None or refused.field == "app"


@given(st.text(st.characters(blacklist_categories=("Cs",)), min_size=1, max_size=20))
def test_any_key_round_trips_as_an_element_name(key: str) -> None:
    name = encode_name(key)

    assert ElementTree.fromstring(f"<{name}/>").tag == name
    assert decode_name(name) == key


@given(st.text())
def test_text_round_trips_except_for_invalid_xml_characters(text: str) -> None:
    read = ElementTree.fromstring(element("x", {"@a": text, "$": text}))

    retained = re.sub(NOT_IN_XML, "\ufffd", text)
    assert (read.text or "") == read.attrib["a"] == retained


@given(st.binary(max_size=200))
def test_arbitrary_body_is_parsed_or_rejected_as_invalid(body: bytes) -> None:
    refused = refusal(lambda: parse(body))

    assert refused is None or refused.field == "body"


def test_key_that_looks_like_an_attribute_stays_a_key() -> None:
    fields = {"metadata": {"@a": "1", "$": "2"}}

    assert parse(element("instance", fields).encode()) == ("instance", fields)


FIELDS = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=9)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.dictionaries(st.text(max_size=9), inner, max_size=3)
    ),
    max_leaves=5,
)
NAMES = ("app", "port", "leaseInfo", "metadata", "dataCenterInfo", "status", "lastDirtyTimestamp")


@given(st.dictionaries(st.sampled_from(NAMES), FIELDS))
def test_arbitrary_fields_are_parsed_or_rejected(fields: dict[str, Any]) -> None:
    valid = fields_of(
        InstanceInfo(
            app="A", instance_id="a", host_name="h", ip_addr="10.0.0.1", port=Port(1, True)
        )
    )
    refused = refusal(lambda: instance_of(read_info({**valid, **fields})))

    assert refused is None or refused.message


@pytest.mark.parametrize(
    ("own", "override", "status"),
    [
        ("UP", "UNKNOWN", "UP"),
        ("UP", "DOWN", "DOWN"),
        ("UP", "OUT_OF_SERVICE", "OUT_OF_SERVICE"),
        ("OUT_OF_SERVICE", "UP", "UP"),
        ("DOWN", "UP", "DOWN"),
        ("STARTING", "UP", "STARTING"),
        ("DOWN", "OUT_OF_SERVICE", "DOWN"),
    ],
)
def test_override_applies_unless_down_or_starting(own: Any, override: Any, status: str) -> None:
    health, why, cause = health_with_override(own, override)
    record = Record(Instance("a", "a", "h", 1), health, 0, why, False, "", 1, cause=cause)

    assert status_of(record, is_resolvable=True) == status
    assert override_of(record) == override


@pytest.mark.parametrize("port", [8080, "8080", {"$": 8080}, {"$": "8080", "@enabled": True}])
def test_port_accepts_the_form_of_every_client(port: object) -> None:
    info = read_info(
        {
            "app": "a",
            "hostName": "h",
            "ipAddr": "10.0.0.1",
            "port": port,
            "dataCenterInfo": {"name": "MyOwn"},
            "overriddenStatus": "DOWN",
        }
    )

    assert (info.port, info.secure_port) == (Port(8080, True), SECURE_PORT)
    assert (info.instance_id, info.overridden) == ("h", "DOWN")


@pytest.mark.parametrize("name", ["\u212aafka.team", "\u017fhop", "stra\u00dfe", "strasse"])
def test_service_cannot_take_the_application_name_of_another(name: str) -> None:
    owners = {"KAFKA.TEAM": "kafka.team", "SHOP": "shop", "STRASSE": "strasse"}
    service = validate_service(name)

    assert owners.get(app_of(service), service) == service


@pytest.mark.parametrize("instance", INSTANCES, ids=range(len(INSTANCES)))
def test_odd_instance_fits_the_types_of_the_java_client(instance: Instance) -> None:
    record = Record(instance, "passing", 1, "", False, "", 1)

    fields = fields_of(shown(record, status="UP", override="UNKNOWN", ttl_ms=2**60))

    center, lease = fields["dataCenterInfo"], fields["leaseInfo"]
    assert center["@class"].startswith("com.netflix.appinfo.")
    assert ("metadata" in center) is (center["name"] == "Amazon")
    assert max(fields["countryId"], fields["securePort"]["$"], *lease.values()) < 2**31
    assert int(fields["lastDirtyTimestamp"]) < 2**63
    names = [each.tag for each in ElementTree.fromstring(element("instance", fields)).iter()]
    assert max(map(len, names)) <= 1_000
