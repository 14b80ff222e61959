"""Tests for ``waypost deploy --namespace``, a file's namespace, and variables in ``machines``."""

from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, service, timer
from waypost._apps.deploy.units import mark_in
from waypost._apps.file.saved_variables import read_saved
from waypost.errors import Denied, Invalid

API = service("api", **{"env.URL": "$URL"})
PLACED = service("api", "", machines="$HOSTS", replicas="${COUNT:-1}")


def release(fleet: Fleet, text: str, staging: str = "URL=staging", name: str = "r1") -> Path:
    folder = fleet.release(name, text, "URL=production\nHOSTS=m1")
    (folder / ".env.staging").write_text(staging)
    return folder


def test_staging_runs_beside_production_with_its_own_names(fleet: Fleet) -> None:
    release(fleet, API + timer("report"))
    assert fleet.deploy("r1")
    fleet.registry.record = None  # The simulated registry has only one.

    assert fleet.deploy("r1", namespace="staging")

    assert fleet.m1.running == ["api r1", "api r1", "report r1", "report r1"]
    assert {"shop-api", "shop.staging-api"} <= fleet.m1.users.keys()
    assert {("api", "m1"), ("staging.api", "m1")} <= fleet.registry.tokens.keys()
    assert "--namespace staging" in fleet.m1.text("shop.staging-api@*")
    marks = [mark_in(path.read_text()) for path in fleet.m1.units.glob("shop.staging-*")]
    assert {mark and mark.namespace for mark in marks} == {"staging"}


@pytest.mark.parametrize(("namespace", "value"), [("", "production"), ("staging", "staging")])
def test_program_sees_its_own_variables_in_every_file(
    fleet: Fleet, namespace: str, value: str
) -> None:
    folder = release(fleet, API)

    assert fleet.deploy("r1", namespace=namespace)

    (saved,) = fleet.m1.root.rglob("api@*.env")
    assert read_saved(saved, {}) == {"URL": value}
    mounts = fleet.m1.values("shop*-api@*", "BindReadOnlyPaths")
    for name in ".env", ".env.staging":
        assert fleet.plain(f"{saved}:{folder / name}") in mounts
        assert not (folder / name).stat().st_mode & 0o077


@pytest.mark.parametrize("namespace", ["", "staging"])
def test_only_production_sees_committed_settings(fleet: Fleet, namespace: str) -> None:
    folder = release(fleet, API)
    for name in ".env.production", ".env.local.php":
        (folder / name).touch()
        (folder / name).chmod(0o644)

    assert fleet.deploy("r1", namespace=namespace)

    mounts = " ".join(fleet.m1.values("shop*-api@*", "BindReadOnlyPaths"))
    assert (".env.production" in mounts) == bool(namespace)
    assert ".env.local.php" not in mounts
    assert (folder / ".env.production").stat().st_mode & 0o004


def test_link_does_not_make_root_change_another_file(fleet: Fleet) -> None:
    outside = fleet.folder / "passwd"
    outside.touch()
    outside.chmod(0o644)
    (release(fleet, API) / ".env.other").symlink_to(outside)

    assert fleet.deploy("r1")

    assert outside.stat().st_mode & 0o004


def test_staging_needs_a_file_of_its_own(fleet: Fleet) -> None:
    folder = fleet.release("r1", API, "URL=production")
    with pytest.raises(Invalid, match=r"\.env\.staging does not exist"):
        fleet.deploy("r1", namespace="staging")

    (folder / ".env.staging").symlink_to(".env")
    with pytest.raises(Invalid, match=r"is the same file as \.env"):
        fleet.deploy("r1", namespace="staging")


def test_staging_never_falls_back_to_production(fleet: Fleet) -> None:
    release(fleet, API, staging="")

    with pytest.raises(Invalid, match=r"\$URL is not set.* \.env\.staging"):
        fleet.deploy("r1", namespace="staging")


def test_address_of_production_is_refused_in_staging(fleet: Fleet) -> None:
    text = service("api", **{"upstreams.PAY": "${PAY:-http://api.service.billing.ns.waypost}"})
    release(fleet, text)
    with pytest.raises(Invalid, match=r"its host with api\.service\.billing-staging\.ns"):
        fleet.deploy("r1", namespace="staging")

    release(fleet, text, staging="PAY=http://api.service.billing-staging.ns.waypost")
    assert fleet.deploy("r1", namespace="staging")


def test_grant_for_production_does_not_cover_staging(fleet: Fleet) -> None:
    release(fleet, service("api", "m2"))

    with pytest.raises(Denied, match=r"--add --deploy staging\.api"):
        fleet.deploy("r1", namespace="staging")


def test_removal_in_staging_ends_only_its_own_token(fleet: Fleet) -> None:
    release(fleet, API + service("web"))
    release(fleet, API, name="r2")
    fleet.registry.tokens["web", "m1"] = "of production"
    assert fleet.deploy("r1", namespace="staging")

    assert fleet.deploy("r2", namespace="staging")

    assert fleet.registry.tokens.keys() == {("web", "m1"), ("staging.api", "m1")}


def test_source_cannot_pose_as_an_environment(fleet: Fleet) -> None:
    (release(fleet, API) / "services.toml").write_text(f'source = "shop.staging"\n{API}')

    with pytest.raises(Invalid, match="The source has a dot"):
        fleet.deploy("r1")


@pytest.mark.parametrize("hosts", ["m1 m2", "m1"], ids=["units", "record"])
def test_deployed_namespace_cannot_change(fleet: Fleet, hosts: str) -> None:
    fleet.install("r1", database("m2"))
    fleet.release("r2", 'namespace = "shop"\n' + database("m1"))

    with pytest.raises(Invalid, match="deployed in the namespace /, but this file would put it"):
        fleet.deploy("r2", hosts, leaves="db")


def test_variables_choose_the_machines_and_the_size(fleet: Fleet) -> None:
    release(fleet, PLACED, staging="HOSTS=m2, m1\nCOUNT=2")
    fleet.m2.grants = ("staging.api",)

    assert fleet.deploy("r1", namespace="staging")

    assert fleet.running == {"m1": ["api r1"] * 2, "m2": ["api r1"] * 2}


def test_unknown_machine_of_staging_is_refused_with_a_default_for_production(fleet: Fleet) -> None:
    release(fleet, database("m2"))
    with pytest.raises(Invalid, match=r'machines = "\${HOSTS:-m2}", and set .* in \.env\.staging'):
        fleet.deploy("r1", "m1", namespace="staging")

    release(fleet, service("api", "", machines="${HOSTS:-m2}"), "HOSTS=m1")
    assert fleet.deploy("r1", "m1", namespace="staging")


def test_machines_must_agree_on_a_placement(fleet: Fleet) -> None:
    folder = release(fleet, PLACED)
    fleet.m2.on_survey = lambda: (folder / ".env").write_text("HOSTS=m2")

    with pytest.raises(Invalid, match="m2: The machines of api differ"):
        fleet.deploy("r1")


def test_empty_placement_is_refused(fleet: Fleet) -> None:
    release(fleet, PLACED, staging="HOSTS=")

    with pytest.raises(Invalid, match="machines: The value is empty"):
        fleet.deploy("r1", namespace="staging")


def test_restart_and_removal_of_staging_leave_production_alone(fleet: Fleet) -> None:
    release(fleet, 'namespace = "shop"\n' + API)
    assert fleet.deploy("r1")
    production = fleet.m1.text("shop-api@*")
    fleet.registry.record = None  # The simulated registry has only one.
    assert fleet.deploy("r1", namespace="staging")

    assert fleet.deploy("r1", namespace="staging", restart="api")
    assert ".restart1-" in fleet.m1.text("shop.staging-api@*")
    assert fleet.deploy("r1", namespace="staging", remove=True)

    assert fleet.m1.running == ["api r1"]
    assert fleet.m1.text("shop-api@*") == production


def test_port_of_production_is_refused_with_its_owner(fleet: Fleet) -> None:
    release(fleet, service("gateway", port=443))
    assert fleet.deploy("r1")
    fleet.m1.busy_ports = {443}

    with pytest.raises(Invalid, match="443 belongs to gateway of the application shop") as refusal:
        fleet.deploy("r1", namespace="staging")

    assert "Stop" not in refusal.value.message
