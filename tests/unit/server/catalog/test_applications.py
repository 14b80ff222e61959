"""Tests for the command that stores an application's record."""

import pytest
from msgspec.structs import replace

from tests.support.applications import placed, shop
from tests.unit.server.catalog.holders import stamp, tokens, write
from waypost._base.protocol.access.holder_certificates import (
    holder_key,
    holder_name_and_stamp,
    holder_stamps,
    is_current,
)
from waypost._base.protocol.access.identities import OPERATOR, Grants
from waypost._base.protocol.native.applications import (
    APPLICATIONS_MAX,
    ApplicationRecord,
    Departure,
)
from waypost._base.protocol.native.commands import (
    ActFor,
    Apply,
    LogBatch,
    ObtainToken,
    PutApplication,
    PutIdentity,
    Refused,
    Register,
    SetAccess,
)
from waypost._base.protocol.native.declarations import DeclaredJob
from waypost._base.protocol.versions import V1, V2
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.configuration.applications import WHY_DEPARTED, has_room
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog, StoredApplication
from waypost.model import Instance

SHOP = ApplicationRecord(source="shop", deploy=20, serial=5)
VERSION = "r1-abcdef"


def put(catalog: Catalog, record: ApplicationRecord, after: int = 0, *departures: Departure) -> str:
    return write(catalog, OPERATOR, PutApplication(record, after, departures))


def departure(machine: str, holder: str = "") -> Departure:
    return Departure(program="api", service="api", machine=machine, holder=holder)


@pytest.fixture
def catalog() -> Catalog:
    """Return a catalog in which an admin and the identity m2 have obtained tokens of "api"."""
    catalog = Catalog()
    write(catalog, OPERATOR, SetAccess(True, has_operators=True))
    write(catalog, OPERATOR, Apply("git", identities={"m2": Grants(deploy=("api",))}))
    write(catalog, OPERATOR, PutIdentity("api", Grants(register=("api",)), b"plain"))
    write(catalog, OPERATOR, ObtainToken("api", b"for m1", "m1"))
    write(catalog, OPERATOR, ObtainToken("api", b"for m2", "m2"))
    write(catalog, "m2", ObtainToken("api", b"by m2", "m2"))
    put(catalog, SHOP)
    return catalog


@pytest.mark.parametrize(
    ("deploy", "serial", "after", "refusal", "is_stored"),
    [
        pytest.param(30, 1, 20, "", True, id="next deploy"),
        pytest.param(30, 1, 25, "", True, id="deploy after a restore"),
        pytest.param(30, 1, 10, "rejected", False, id="deploy that has missed another"),
        pytest.param(15, 9, 10, "rejected", False, id="overtaken deploy"),
        pytest.param(20, 6, 10, "", True, id="next write"),
        pytest.param(20, 4, 10, "", False, id="late duplicate"),
    ],
)
def test_only_the_latest_write_takes_effect(
    catalog: Catalog, deploy: int, serial: int, after: int, refusal: str, is_stored: bool
) -> None:
    record = replace(SHOP, deploy=deploy, serial=serial)

    assert put(catalog, record, after, departure("m1")) == refusal

    assert catalog.applications["shop"].record == (record if is_stored else SHOP)
    assert (b"for m1" not in tokens(catalog)) == is_stored


def test_full_table_refuses_only_new_sources(catalog: Catalog) -> None:
    for number in range(APPLICATIONS_MAX - 1):
        assert not put(catalog, ApplicationRecord(source=str(number)))

    assert put(catalog, ApplicationRecord(source="another")) == "rejected"
    assert not put(catalog, replace(SHOP, serial=6))


@pytest.mark.slow
@pytest.mark.parametrize(("version", "refusal"), [(V1, "rejected"), (V2, "")])
def test_oldest_removed_application_makes_room(
    catalog: Catalog, version: int, refusal: str
) -> None:
    catalog.version = version
    for number in range(APPLICATIONS_MAX - 1):
        current = "/srv/r1" if number == APPLICATIONS_MAX - 2 else ""
        deploy = APPLICATIONS_MAX - number
        put(
            catalog,
            ApplicationRecord(source=str(number), deploy=deploy, completed=1, current=current),
        )
    before = set(catalog.applications)

    assert has_room(catalog) == (not refusal)
    assert put(catalog, ApplicationRecord(source="another")) == refusal
    assert before - catalog.applications.keys() == (set() if refusal else {"253"})


@pytest.mark.parametrize(
    ("departed", "ended"),
    [(departure("m2"), b"for m2"), (departure("m1", holder="m2"), b"by m2")],
)
def test_departure_ends_one_token(catalog: Catalog, departed: Departure, ended: bytes) -> None:
    tokens_before = tokens(catalog)
    stamp_before = stamp(catalog)

    put(catalog, SHOP, 0, departed)

    assert tokens_before - tokens(catalog) == {ended}
    assert stamp(catalog) == stamp_before


@pytest.mark.parametrize(("owner", "is_ended"), [("shop", True), ("blog", False)])
def test_departure_spares_a_program_of_another_application(
    catalog: Catalog, owner: str, is_ended: bool
) -> None:
    write(catalog, OPERATOR, Apply(owner, jobs={"api": DeclaredJob()}))

    put(catalog, SHOP, 0, departure("m1"))

    assert (b"for m1" not in tokens(catalog)) == is_ended


@pytest.mark.parametrize(("machines", "refusal"), [(["m1"], "rejected"), ([], "")])
def test_program_is_not_taken_over_while_it_is_deployed(
    catalog: Catalog, machines: list[str], refusal: str
) -> None:
    jobs = {"backup": DeclaredJob()}
    write(catalog, OPERATOR, Apply("shop", jobs=jobs))
    put(catalog, shop(placed("backup", *machines), deploy=30), 20)

    assert not write(catalog, OPERATOR, Apply("shop", jobs=jobs, takes_over=True))
    assert write(catalog, OPERATOR, Apply("blog", jobs=jobs, takes_over=True)) == refusal


def test_pending_registration_fails_after_a_departure(catalog: Catalog) -> None:
    author = ActFor("api", catalog.identities.by_name["api"].generation)
    put(catalog, SHOP, 0, departure("m1"))

    batch = LogBatch(1, [[author, Register(Instance("api", "late", "127.0.0.1", 80))]])
    [[outcome]] = apply_entry(catalog, catalog.revision + 1, batch).outcomes

    assert isinstance(outcome, Refused)


def test_repeated_or_unknown_departure_changes_no_identity(catalog: Catalog) -> None:
    put(catalog, SHOP, 0, departure("m1"))
    before = catalog.identities.by_name.copy()
    unknown = Departure(program="db", service="db", machine="m2", holder="")

    assert not put(catalog, SHOP, 0, departure("m1"), unknown)

    assert catalog.identities.by_name == before
    assert not catalog.applied.has_new_access


def certificate_of(catalog: Catalog, sha256: bytes) -> tuple[str, str]:
    api = catalog.identities.by_name["api"]
    [token] = (token for token in api.credentials if token.sha256 == sha256)
    return holder_name_and_stamp(api, holder_key(token))


def admits(catalog: Catalog, certificate: tuple[str, str]) -> bool:
    api = catalog.identities.by_name["api"]
    return is_current({"api": api.stamp, **holder_stamps(api)}, *certificate)


def test_only_a_left_out_holder_loses_its_certificate(catalog: Catalog) -> None:
    catalog.version = V2
    tokens = b"for m1", b"for m2", b"by m2"
    certificates = [certificate_of(catalog, token) for token in tokens]

    put(catalog, SHOP, 0, departure("m1"), replace(departure("m2", "m2"), is_left_out=True))
    write(catalog, OPERATOR, ObtainToken("api", b"replaced", "m2"))
    write(catalog, "m2", ObtainToken("api", b"returned", "m2"))
    write(catalog, OPERATOR, PutIdentity("api", Grants(calls=("db",)), b"", replaces=True))

    restarted = load(dump(catalog))
    assert [admits(restarted, each) for each in certificates] == [True, True, False]
    assert admits(restarted, certificate_of(catalog, b"returned"))


def test_restore_keeps_the_certificates_of_later_holders(catalog: Catalog) -> None:
    catalog.version = V2
    backup = load(dump(catalog))
    put(catalog, SHOP, 0, replace(departure("m1"), is_left_out=True))
    write(catalog, OPERATOR, ObtainToken("api", b"returned", "m1"))
    write(catalog, OPERATOR, ObtainToken("api", b"added", "m3"))
    certificates = [certificate_of(catalog, token) for token in (b"returned", b"added")]

    assert all(admits(backup, each) for each in certificates)

    write(backup, OPERATOR, PutIdentity("api", Grants(), b"after a leak", replaces=True))
    assert not any(admits(backup, each) for each in certificates)


def test_departure_removes_only_the_replicas_of_its_machine(catalog: Catalog) -> None:
    ids = [f"m1-{VERSION}-1", f"m1-{VERSION}-2", f"m1-b-{VERSION}-1", "m1-by-hand"]
    for port, instance_id in enumerate(ids, 1):
        instance = Instance("api", instance_id, "127.0.0.1", port, version=VERSION)
        write(catalog, "api", Register(instance))

    revision = catalog.revision
    put(catalog, SHOP, 0, departure("m1"))

    assert [record.instance.id for record in catalog.records("api")] == ids[2:]
    changes = catalog.since("api", revision) or []
    assert [change.record.why for change in changes] == [WHY_DEPARTED] * 2


def test_record_survives_a_snapshot(catalog: Catalog) -> None:
    write(catalog, OPERATOR, PutApplication(SHOP, 0), at_ms=7)

    assert load(dump(catalog)).applications == {"shop": StoredApplication(SHOP, 7)}
