"""Tests for the reports of ``waypost deploy`` to the operator and to the registry."""

from unittest.mock import AsyncMock

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from waypost._apps.deploy import units
from waypost._apps.deploy.messages import AcceptedVersion, Verdict
from waypost.errors import Rejected

DIFFERENCES = "The registry would change as follows:\n+ a difference"


def test_each_program_has_a_result(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate") + service("api") + timer("report"))

    assert fleet.output == [
        "migrate r1: done.",
        "api r1: running, not measured. It is up.",
        "report r1: scheduled.",
        "Folders in use: /srv/r1",
    ]


def test_folder_of_a_finished_job_is_not_in_use(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate"))

    assert fleet.output[-1] == "Folders in use: none"


def test_folder_of_another_application_is_in_use_if_it_is_beside_the_release(fleet: Fleet) -> None:
    for name, source in ("r1", "staging"), ("blog/r1", "blog"):
        folder = fleet.release(name, "")
        accepted = AcceptedVersion(
            kind="worker",
            version="1",
            folder=str(folder),
            replicas=1,
            has_data=False,
            is_scheduled=False,
            prerequisites=(),
        )
        target = fleet.m1.units / f"{source}-mail.target"
        target.write_text(units.target_text(source, "mail", accepted))

    fleet.install("r2", worker("mail"))

    assert fleet.output[-1] == "Folders in use: /srv/r1, /srv/r2"


def test_folders_of_all_machines_are_in_use(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))

    fleet.install("r2", database("m2") + timer("report"))

    assert fleet.output[-1] == "Folders in use: /srv/r1, /srv/r2"


def test_dry_run_changes_nothing(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate") + service("api", "all"))

    assert fleet.deploy("r1", is_dry=True)

    assert fleet.output == [
        "migrate r1: would run. On m1.",
        "api r1: would start. On m1, m2.",
        DIFFERENCES,
    ]
    assert fleet.m1.operations == []
    assert not fleet.m1.lock_file.exists()
    assert fleet.registry.requests.keys() == {"whoami", "read record", "check"}


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        (service("api"), service("api"), ["api r2: would start. On m1. It is a canary."]),
        (database(), database(), ["db 7: unchanged."]),
        (
            database(),
            database(version="8"),
            ["db 8: would start. On m1. The old version stops first."],
        ),
        (
            timer("mail"),
            database(),
            ["db 7: would start. On m1.", "mail: would be removed. From m1."],
        ),
    ],
    ids=["canary", "unchanged", "stops first", "removed"],
)
def test_dry_run_describes_each_change(fleet: Fleet, old: str, new: str, lines: list[str]) -> None:
    fleet.install("r1", old)
    fleet.release("r2", new)

    assert fleet.deploy("r2", is_dry=True)

    assert fleet.output == [*lines, DIFFERENCES]


def test_dry_run_finds_the_objections_of_the_registry(fleet: Fleet) -> None:
    fleet.release("r1", service("api"), api="faulty")
    assert not fleet.deploy("r1")

    with pytest.raises(Rejected, match="rejected before"):
        fleet.deploy("r1", is_dry=True)


def test_missing_machine_causes_a_warning(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "m2") + timer("report", "m2"))
    fleet.m2.cut_power()

    fleet.install("r2", service("api"), "m1")

    assert fleet.output[0] == (
        "Warning: m2 is left out, so it will no longer run api, report. To bring it back later, "
        "deploy with it."
    )


def test_machine_that_was_emptied_is_not_missed(fleet: Fleet) -> None:
    fleet.install("r1", timer("report", "m2"))
    fleet.install("r2", timer("mail"))

    assert fleet.deploy("r2", "m1")

    assert fleet.output == ["mail r2: unchanged.", "Folders in use: /srv/r2"]


def test_different_versions_on_two_machines_cause_a_warning(fleet: Fleet) -> None:
    fleet.release("r1", service("api", "all", **{"env.A": "$A"}), env="A=1")
    fleet.m2.on_survey = lambda: fleet.release(
        "r1", service("api", "all", **{"env.A": "$A"}), env="A=2"
    )

    assert fleet.deploy("r1")

    assert (
        fleet.output[0]
        == "Warning: api differs between its machines. Check their .env and scripts."
    )
    assert fleet.output[1].startswith("api r1, r1: ")
    assert len(fleet.registry.requests["forget"]) == 2


def test_warnings_of_the_registry_are_shown(fleet: Fleet) -> None:
    fleet.registry.warnings = ("A grant is unused.",)

    fleet.install("r1", service("api"))

    assert fleet.output[1] == "Warning: A grant is unused."


def test_unenforced_mutual_tls_fails_the_command(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.registry.unenforced = "Stop the old caller."

    assert not fleet.deploy("r1")

    assert fleet.output[-1] == (
        "Warning: The release runs, but mutual TLS is not enforced. Stop the old caller. "
        "Then run the command again."
    )


def test_registry_judges_every_replica_of_a_new_service(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all", replicas=2) + timer("report"))

    requests = fleet.registry.requests
    assert requests["check"] == [({"api": []}, ["api"])]
    assert requests["prepare"] == [["api"]]
    assert requests["forget"] == [("api", "r1", True)]
    assert requests["verdict"] == [
        ("api", "r1", ["m1-r1-1", "m1-r1-2"]),
        ("api", "r1", ["m2-r1-1", "m2-r1-2"]),
    ]


def test_registry_checks_no_unchanged_service(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))

    assert fleet.deploy("r1")

    assert fleet.registry.requests["check"] == [({}, [])]


@pytest.mark.slow
def test_registry_learns_the_versions_of_jobs_that_count(fleet: Fleet) -> None:
    text = job("migrate") + timer("report")
    fleet.install("r1", text)

    fleet.install("r2", text)
    assert fleet.registry.requests["apply"] == [{"migrate": [], "report": ["r1", "r2"]}]

    assert fleet.deploy("r1")
    assert fleet.registry.requests["apply"] == [{"migrate": [], "report": ["r1"]}]


def test_registry_learns_no_versions_of_other_programs(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))

    fleet.install("r2", service("api"))

    assert fleet.registry.requests["apply"] == [{}]


def test_result_says_why_a_version_had_no_canary(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"))

    assert fleet.deploy("r2", now=True)
    assert "api r2: running, not measured. Its canary was skipped (--now)." in fleet.output[0]

    assert fleet.deploy("r1")
    assert "api r1: running, not measured. A rollback has no canary." in "".join(fleet.output)


def test_result_does_not_repeat_the_verdict_of_an_earlier_deploy(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet.install("r1", service("api"))
    fleet.install("r2", service("api"))
    earlier = Verdict("accepted", "Every step passed.", "passed")
    monkeypatch.setattr(fleet.registry, "verdict", AsyncMock(return_value=earlier))

    assert fleet.deploy("r1")

    output = "".join(fleet.output)
    assert "api r1: running, not measured. A rollback has no canary." in output
    assert "Every step passed" not in output
