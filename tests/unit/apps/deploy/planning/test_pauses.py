"""Tests for the programs that ``waypost deploy`` pauses, because they have ``replicas = 0``."""

from collections.abc import Callable

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of, started
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from waypost._apps.deploy.operate.inventory import DeployedProgram
from waypost._apps.deploy.operate.one_off_unit import start_command
from waypost.errors import Invalid


def deploy(fleet: Fleet, text: str, count: int, name: str = "r1") -> None:
    fleet.release(name, text, env=f"N={count}")
    assert fleet.deploy(name), fleet.output


@pytest.mark.parametrize("table", [service, worker, timer])
@pytest.mark.parametrize("keys", [{}, {"data": True, "version": "r1"}], ids=["plain", "data"])
def test_program_stays_off_until_it_has_replicas_again(
    fleet: Fleet, table: Callable[..., str], keys: dict[str, object]
) -> None:
    text = table("app", replicas="$N", **keys)
    deploy(fleet, text, 1)
    before, tokens = record_of(fleet).programs["app"], dict(fleet.registry.tokens)

    for _ in range(2):
        deploy(fleet, text, 0)
        assert fleet.output[0] == "app r1: paused. It has replicas = 0 on m1."
        assert record_of(fleet).programs["app"].is_paused
    fleet.m1.cut_power()
    fleet.m1.boot()
    assert fleet.m1.running == []

    deploy(fleet, text, 1)
    assert fleet.m1.running == ["app r1"]
    assert record_of(fleet).programs["app"].data == before.data
    assert fleet.registry.tokens == tokens


def test_paused_program_follows_the_releases_without_running(fleet: Fleet) -> None:
    text = database(replicas="$N") + service("api", calls=["db"], replicas="$N")
    deploy(fleet, text, 0)
    deploy(fleet, text, 0, "r2")
    assert fleet.events == ["apply"]

    deploy(fleet, text, 1, "r2")

    assert fleet.events == ["start db 7 m1", "start api r2 m1", "apply"]
    assert not any(line.startswith("Warning") for line in fleet.output)


def test_version_that_was_only_paused_still_gets_its_canary(fleet: Fleet) -> None:
    text = service("api", replicas="$N")
    deploy(fleet, text, 0, "r1")
    deploy(fleet, text, 1, "r2")
    [paused] = {path.stem for path in fleet.m1.root.glob("etc/waypost-deploy/shop/*")}

    assert record_of(fleet).programs["api"].history == (paused.partition("@")[2],)


def test_callers_stop_first_and_only_after_the_rest_has_succeeded(fleet: Fleet) -> None:
    text = database(replicas="$N") + worker("mail", calls=["db"], replicas="$N") + service("web")
    deploy(fleet, text, 1)
    fleet.release("r2", text, env="N=0", web="faulty")
    assert not fleet.deploy("r2")
    assert fleet.m1.running == ["db 7", "mail r1", "web r1"]

    deploy(fleet, text, 0)

    assert fleet.events == ["stop mail r1 m1", "stop db 7 m1", "apply"]


def test_preview_names_the_callers_of_a_paused_service(fleet: Fleet) -> None:
    text = database(replicas="$N") + service("api", calls=["db"])
    deploy(fleet, text, 1)
    fleet.release("r1", text, env="N=0")

    assert fleet.deploy("r1", is_dry=True)

    assert fleet.output[:3] == [
        "Warning: db is paused, so calls to it fail. It is needed by api.",
        "api r1: unchanged.",
        "db 7: would be paused. It has replicas = 0 on m1.",
    ]


def test_one_machine_may_pause_a_service(fleet: Fleet) -> None:
    text = service("api", "all", replicas="$N")
    deploy(fleet, text, 1)
    folder = fleet.release("r2", text)
    fleet.m1.on_survey = lambda: (folder / ".env").write_text("N=1")
    fleet.m2.on_survey = lambda: (folder / ".env").write_text("N=0")

    assert fleet.deploy("r2")

    assert fleet.running == {"m1": ["api r2"], "m2": []}
    assert "api r2: paused. It has replicas = 0 on m2." in fleet.output
    assert not record_of(fleet).programs["api"].is_paused


def test_job_after_a_paused_service_runs_when_that_returns(fleet: Fleet) -> None:
    text = service("web", replicas="$N") + job("purge", after=["web"])
    deploy(fleet, text, 1)

    deploy(fleet, text, 0, "r2")
    assert "purge r2: skipped. It runs after web, which is paused." in fleet.output

    deploy(fleet, text, 1, "r2")
    assert started(fleet) == ["web", "purge"]


def test_command_can_run_with_the_settings_of_a_paused_program(fleet: Fleet) -> None:
    deploy(fleet, service("api", replicas="$N"), 0)
    version = record_of(fleet).programs["api"].machines["m1"].version
    program = DeployedProgram(source="shop", name="api", namespace="", version=version, build="1")

    assert "--property=User=shop-api" in start_command(fleet.m1.root, program, "unit", "/socket")


def test_one_time_job_cannot_be_paused(fleet: Fleet) -> None:
    with pytest.raises(Invalid, match="replicas: A job without a schedule cannot be paused"):
        fleet.install("r1", job("migrate", replicas=0))


def test_pause_can_be_interrupted_at_any_request(fleet: Fleet) -> None:
    text = database(replicas="$N")
    deploy(fleet, text, 1)
    deploy(fleet, text, 0)

    for request in range(1, fleet.counts["requests"]):
        deploy(fleet, text, 1)
        assert fleet.m1.running == ["db 7"]
        fleet.release("r1", text, env="N=0")
        fleet.kill_at = request
        fleet.deploy("r1")

        deploy(fleet, text, 0)
        assert fleet.m1.running == []
