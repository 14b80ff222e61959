"""Tests for the entries that the registry has at each stage of a deploy."""

import pytest

from waypost._apps.deploy.on_machine import stages
from waypost._apps.deploy.on_machine.stages import Entries
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.routing.rollout_plan import RolloutPlan

PROGRAMS = {"eu.api": "eu/api", "eu.mail": "eu/mail", "eu.migrate": "eu/migrate"}
API = "services", "eu/api"
API_IDENTITY = "identities", "eu.api"
MAIL = "workers", "eu/mail"
MIGRATE = "jobs", "eu/migrate"


def test_new_programs_need_no_instances_before_the_release() -> None:
    file: Entries = {
        API: DeclaredService(min_instances=2, mtls="enforced"),
        MAIL: DeclaredWorker(min_instances=3),
        MIGRATE: DeclaredJob(),
    }

    assert stages.before_release({}, file, PROGRAMS, []) == {
        API: DeclaredService(min_instances=0),
        MAIL: DeclaredWorker(min_instances=0),
        MIGRATE: DeclaredJob(),
    }


@pytest.mark.parametrize("is_canary", [True, False])
def test_stored_program_gets_only_its_new_plan_before_the_release(is_canary: bool) -> None:
    plan = RolloutPlan(steps=(10.0,), check_url="http://127.0.0.1/check")
    variables = {"check_url": "CHECK_URL"}
    stored: Entries = {
        API: DeclaredService(min_instances=2, automatic=not is_canary),
        MAIL: DeclaredWorker(min_instances=2),
    }
    file: Entries = {
        API: DeclaredService(min_instances=3, rollout=plan, variables=variables),
        MAIL: DeclaredWorker(min_instances=3),
    }

    entries = stages.before_release(stored, file, PROGRAMS, ["eu/api"] if is_canary else [])

    assert entries == {
        API: DeclaredService(
            min_instances=2, rollout=plan, variables=variables, automatic=is_canary
        ),
        MAIL: DeclaredWorker(min_instances=2),
    }


def test_entries_without_a_program_wait_for_the_release() -> None:
    stored: Entries = {("services", "db"): DeclaredService(), ("jobs", "old"): DeclaredJob()}
    file: Entries = {
        ("services", "db"): DeclaredService(rollout=RolloutPlan()),
        ("services", "cache"): DeclaredService(),
        ("identities", "ann"): Grants(admin=True),
    }

    assert stages.before_release(stored, file, PROGRAMS, []) == stored


def test_entry_of_another_kind_does_not_belong_to_a_program() -> None:
    file: Entries = {("trust", "api"): _rule("api", "new"), ("services", "web"): DeclaredService()}

    assert stages.before_release({}, file, {"api": "api", "web": "Web"}, []) == {}


def test_new_identity_gets_the_grants_of_the_file() -> None:
    file: Entries = {API_IDENTITY: Grants(calls=("db",), namespace="eu")}

    assert stages.with_programs({}, file, PROGRAMS) == file


def test_stored_identity_gets_the_union_of_the_grants() -> None:
    stored: Entries = {API_IDENTITY: Grants(calls=("db", "mail"), keys=("a",), namespace="eu")}
    file: Entries = {API_IDENTITY: Grants(calls=("db", "ads"), register=("api",), admin=True)}

    assert stages.with_programs(stored, file, PROGRAMS) == {
        API_IDENTITY: Grants(
            calls=("ads", "db", "mail"), keys=("a",), register=("api",), namespace="eu"
        )
    }


@pytest.mark.parametrize("was_viewer", [True, False])
@pytest.mark.parametrize("is_viewer", [True, False])
def test_identity_is_a_viewer_if_either_release_needs_it(was_viewer: bool, is_viewer: bool) -> None:
    stored: Entries = {API_IDENTITY: Grants(viewer=was_viewer)}
    file: Entries = {API_IDENTITY: Grants(viewer=is_viewer)}

    entries = stages.with_programs(stored, file, PROGRAMS)

    assert entries == {API_IDENTITY: Grants(viewer=was_viewer or is_viewer)}


def test_adding_programs_changes_neither_the_enforcement_nor_the_argument() -> None:
    stored: Entries = {API: DeclaredService(mtls="enforced")}

    entries = stages.with_programs(stored, {MIGRATE: DeclaredJob()}, PROGRAMS)

    assert entries == {API: DeclaredService(), MIGRATE: DeclaredJob()}
    assert stored == {API: DeclaredService(mtls="enforced")}


def test_old_access_remains_beside_the_entries_of_the_file() -> None:
    stored: Entries = {
        API: DeclaredService(min_instances=2),
        MIGRATE: DeclaredJob(),
        API_IDENTITY: Grants(calls=("db",)),
        ("identities", "ann"): Grants(admin=True),
        ("trust", "ci"): _rule("ci", "old"),
    }
    file: Entries = {
        API: DeclaredService(min_instances=3, mtls="enforced"),
        API_IDENTITY: Grants(calls=("ads",)),
        ("identities", "bob"): Grants(viewer=True),
        ("trust", "ci"): _rule("ci", "new"),
    }

    assert stages.with_old_access(stored, file) == {
        API: DeclaredService(min_instances=3, mtls="enforced"),
        API_IDENTITY: Grants(calls=("ads", "db")),
        ("identities", "ann"): Grants(admin=True),
        ("identities", "bob"): Grants(viewer=True),
        ("trust", "ci"): _rule("ci", "old"),
    }


def test_unenforced_entries_lose_only_their_mtls_setting() -> None:
    entries: Entries = {
        API: DeclaredService(min_instances=2, mtls="optional"),
        MAIL: DeclaredWorker(),
    }

    assert stages.unenforced(entries) == {
        API: DeclaredService(min_instances=2),
        MAIL: DeclaredWorker(),
    }


def _rule(name: str, subject: str) -> TrustRule:
    return TrustRule(name, "https://127.0.0.1:1", "waypost", (("sub", subject),), Grants())


@pytest.mark.parametrize("is_added", [True, False])
def test_change_of_singleton_raises_no_false_problem(is_added: bool) -> None:
    def entries(*, worker: bool, job: bool) -> Entries:
        return {MAIL: DeclaredWorker(singleton=worker), MIGRATE: DeclaredJob(singleton=job)}

    stored = entries(worker=not is_added, job=not is_added)
    file = entries(worker=is_added, job=is_added)

    assert stages.before_release(stored, file, PROGRAMS, []) == entries(worker=False, job=True)
    replaced = {"eu.mail": "eu/mail"}
    assert stages.after_failure(stored, file, replaced) == entries(
        worker=is_added, job=not is_added
    )
