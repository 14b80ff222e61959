"""Tests for the way in which ``waypost deploy`` undoes a release that fails."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import job, service, timer, worker
from waypost.errors import Rejected

LAST_OUTPUT = "Its last output was:\n    Starting\n    Traceback"
API_STAYS = "api r1 still runs. Log: waypost logs api"


@pytest.mark.parametrize(
    ("mode", "why"),
    [
        ("crash", "It exited with code 3 on m1."),
        ("oom", "It ran out of memory on m1."),
        ("signal", "It was killed by signal 9 on m1."),
        ("core dump", "It was killed by signal 11 on m1."),
        ("quit", "It has ended on m1."),
        ("unhealthy", "It was not healthy on m1 within 3 s (--timeout). Its check fails."),
    ],
)
def test_failed_release_leaves_the_old_one(fleet: Fleet, mode: str, why: str) -> None:
    fleet.install("r1", service("api"))
    files = fleet.m1.files
    states = dict(fleet.m1.states)
    loaded = dict(fleet.m1.loaded)
    fleet.release("r2", service("api"), api=mode)

    assert not fleet.deploy("r2")

    assert fleet.output[-3:] == [f"api r2: failed. {why}", LAST_OUTPUT, API_STAYS]
    assert fleet.m1.files == files
    assert fleet.m1.states == states
    assert fleet.m1.loaded == loaded
    assert fleet.registry.requests["abort"] == [("api", "r2")]
    assert fleet.registry.requests["withdraw"] == [[]]


@pytest.mark.parametrize(
    ("mode", "last_line", "why"),
    [
        ("code 64", "waypost: Use 127.0.0.1.", "Waypost cannot run it on m1. Use 127.0.0.1."),
        ("code 64", "Usage: api", "It exited with code 64 on m1."),
        ("crash", "waypost: A warning.", "It exited with code 3 on m1."),
    ],
)
def test_refusal_of_waypost_replaces_the_output(
    fleet: Fleet, mode: str, last_line: str, why: str
) -> None:
    fleet.release("r1", service("api"), api=mode)
    fleet.journal = ["Traceback", last_line]

    assert not fleet.deploy("r1")

    assert fleet.output[0] == f"api r1: failed. {why}"
    assert any("Traceback" in line for line in fleet.output) == why.startswith("It exited")
    assert fleet.registry.requests["abort"] == [("api", "r1")]


def test_rejected_release_gets_no_second_attempt_by_accident(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"), api="faulty")

    assert not fleet.deploy("r2")
    assert fleet.output == [
        "api r2: rejected. Its calls fail.",
        API_STAYS,
        "To deploy this release anyway, without canaries, add --now.",
    ]
    assert "abort" not in fleet.registry.requests

    with pytest.raises(Rejected, match="rejected before"):
        fleet.deploy("r2")
    assert fleet.registry.requests["check"] == [({"api": ["r2"]}, ["api"])]


def test_rejection_concerns_only_its_version_and_outlasts_others(fleet: Fleet) -> None:
    for name in "r1", "r2":
        fleet.release(name, service("api"), api="faulty")
        assert not fleet.deploy(name)

    with pytest.raises(Rejected, match="rejected before"):
        fleet.deploy("r1")


def test_rejection_outlasts_a_killed_command(fleet: Fleet) -> None:
    fleet.release("r1", service("api"), api="faulty")
    fleet.after["stop api r1 m1"] = fleet.kill
    assert not fleet.deploy("r1")

    with pytest.raises(Rejected, match="rejected before"):
        fleet.deploy("r1")


def test_failure_on_one_machine_undoes_both(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.release("r2", service("api", "all"))
    fleet.m2.modes["api r2"] = "crash"

    assert not fleet.deploy("r2")

    assert fleet.output[0] == "api r2: failed. It exited with code 3 on m2."
    assert fleet.running == {"m1": ["api r1"], "m2": ["api r1"]}


@pytest.mark.parametrize(
    ("command", "kept", "version"),
    [("sync --file-system", [], "r1"), ("systemctl daemon-reload", ["ads", "api"], "r2")],
)
def test_failed_acceptance_keeps_only_what_a_machine_has_accepted(
    fleet: Fleet, command: str, kept: list[str], version: str
) -> None:
    fleet.install("r1", service("ads") + service("api"))
    fleet.release("r2", service("ads") + service("api"))
    fleet.after["start api r2 m1"] = lambda: fleet.m1.failing.append(command)

    assert not fleet.deploy("r2")

    assert fleet.m1.booted == [f"ads {version}", f"api {version}"]
    assert ("already new: ads, api." in fleet.output[-1]) == bool(kept)
    assert kept or fleet.registry.requests["withdraw"] == [[]]


def test_failure_names_the_programs_that_are_already_new(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate") + service("api") + worker("mail"), mail="crash")

    assert not fleet.deploy("r1")

    assert fleet.output[-1] == (
        "These programs are already new: api. Nothing undoes the work of migrate. "
        "Log: waypost logs mail"
    )
    assert fleet.running["m1"] == ["api r1"]
    assert fleet.registry.requests["withdraw"] == [["migrate", "api"]]
    assert "abort" not in fleet.registry.requests


def test_failed_job_stops_the_release(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate"))
    fleet.release("r2", job("migrate") + job("seed", after=["migrate"]), migrate="crash")

    assert not fleet.deploy("r2")

    assert fleet.events == ["start migrate r2 m1"]
    assert fleet.output[-1] == "Nothing undoes the work of migrate. Log: waypost logs migrate"


def test_job_is_not_repeated_where_it_has_succeeded(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate", "all"))
    fleet.m2.modes["migrate r1"] = "crash"
    assert not fleet.deploy("r1")
    fleet.m2.modes.clear()

    assert fleet.deploy("r1")

    assert fleet.events == ["start migrate r1 m2", "stop migrate r1 m2", "apply"]


def test_failed_move_restarts_the_worker_on_its_old_machine(fleet: Fleet) -> None:
    fleet.install("r1", worker("mail", "m1"))
    fleet.release("r2", worker("mail", "m2"), mail="crash")

    assert not fleet.deploy("r2")

    assert fleet.running == {"m1": ["mail r1"], "m2": []}
    assert fleet.output[-1].startswith("mail r1 runs again.")


@pytest.mark.parametrize(
    ("old", "new"),
    [(worker("api"), worker("api")), (service("api", "m1"), service("api", "m2"))],
    ids=["staying worker", "moving service"],
)
def test_old_version_that_has_never_stopped_still_runs(fleet: Fleet, old: str, new: str) -> None:
    fleet.install("r1", old)
    fleet.release("r2", new, api="crash")

    assert not fleet.deploy("r2")

    assert len(fleet.events) == 1
    assert fleet.output[-1] == API_STAYS


def test_log_is_that_of_the_replica_that_has_ended(fleet: Fleet) -> None:
    fleet.release("r1", service("api", replicas=3))
    fleet.m1.modes["api r1 2"] = "crash"
    fleet.journal = [f"line {number}" for number in range(30)]

    assert not fleet.deploy("r1")

    assert "journalctl shop-api@r1-2.service" in fleet.m1.operations
    assert fleet.output[1].split("\n    ")[1:] == fleet.journal[-25:]


@pytest.mark.parametrize("failing", [[], ["journalctl"]])
def test_missing_log_is_left_out(fleet: Fleet, failing: list[str]) -> None:
    fleet.release("r1", service("api"), api="crash")
    fleet.journal = []
    fleet.m1.failing = failing

    assert not fleet.deploy("r1")

    assert fleet.output[1:] == ["Log: waypost logs api"]


def test_failure_names_the_unused_variables(fleet: Fleet) -> None:
    text = service("api", **{"env.A": "$A"}) + timer("report")
    fleet.release("r1", text, env="A=1\nB=2\nC=3", api="crash")

    assert not fleet.deploy("r1")

    assert (
        fleet.output[2]
        == "No program gets these variables of .env, because no table names them under env: B, C."
    )


@pytest.mark.parametrize(("hosts", "nodes"), [("m1 m2", 1), ("m1", 2)])
def test_service_on_loopback_fails_among_several_machines(
    fleet: Fleet, hosts: str, nodes: int
) -> None:
    fleet.release("r1", service("api"), api="loopback")
    fleet.registry.nodes = nodes

    assert not fleet.deploy("r1", hosts)

    assert fleet.output[0] == (
        "api r1: failed. It listens only on 127.0.0.1 on m1, where other machines cannot reach it. "
        'Add mtls = "enforced" to [services.api], or let it listen on 0.0.0.0.'
    )


@pytest.mark.parametrize(
    ("text", "hosts"),
    [(service("api"), "m1"), (service("api", host="127.0.0.1"), "m1 m2")],
    ids=["one machine", "explicit host"],
)
def test_service_may_listen_on_loopback(fleet: Fleet, text: str, hosts: str) -> None:
    fleet.release("r1", text, api="loopback")

    assert fleet.deploy("r1", hosts)


def test_registry_outage_undoes_the_trial(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"))
    fleet.after["start api r2 m1"] = lambda: fleet.registry.failing.update(("verdict", "withdraw"))

    assert not fleet.deploy("r2")

    assert fleet.output == ["Warning: The registry is down.", API_STAYS]
    assert fleet.running["m1"] == ["api r1"]


def test_failure_before_the_first_step_names_no_program(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.registry.failing.add("obtain")

    assert not fleet.deploy("r1")

    assert fleet.output == ["Warning: The registry is down.", ""]
    assert fleet.m2.operations == []


def test_lost_machine_keeps_the_registry_prepared(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.release("r2", service("api", "all"))
    fleet.after["start api r2 m2"] = fleet.m2.disconnect

    assert not fleet.deploy("r2")

    assert fleet.running["m1"] == ["api r1"]
    assert "withdraw" not in fleet.registry.requests
    assert fleet.output == [
        "Warning: m2: The connection has ended.",
        "Log: waypost logs api Run the command again when all machines can be reached.",
    ]


def test_failed_command_of_systemd_ends_the_deploy(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.m1.failing.append("systemctl start")

    assert not fleet.deploy("r1")

    assert fleet.output[0] == "Warning: 'systemctl start' has failed."


def test_file_that_cannot_be_applied_leaves_the_release_running(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.registry.failing.add("apply")

    assert not fleet.deploy("r1")

    assert fleet.running["m1"] == ["api r1"]
    assert (
        fleet.output[-1]
        == "Warning: The release runs, but its file is not applied. The registry is down."
    )
