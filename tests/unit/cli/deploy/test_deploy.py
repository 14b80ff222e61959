"""Tests for ``waypost deploy`` on simulated machines."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.unit.cli.deploy.fleet import Fleet
from waypost._cli.apply.variables import read_env_file
from waypost.errors import Invalid, WaypostError

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="The machines run Linux.")

SHOP = """
workers.mail = { command = "true", machines = ["m2"] }
jobs.report = { command = "true", schedule = "03:00", machines = ["m2"] }
services.web.run = { command = "true", calls = ["api"], machines = ["m2"] }
services.api.run = { command = "true", calls = ["db"], after = ["migrate"], machines = "all" }
services.db.run = { command = "true", data = true, version = "7", machines = ["m1"] }
jobs.migrate = { command = "true", calls = ["db"], machines = ["m1"] }
"""
MOVED = SHOP.replace('"7", machines = ["m1"]', '"7", machines = ["m2"]')
UPGRADED = SHOP.replace('"7"', '"8"')


def _running(release: str, db: str = "7") -> dict[str, list[str]]:
    others = [f"{name} {release}" for name in ("api", "mail", "report", "web")]
    return {"m1": [f"api {release}", f"db {db}"], "m2": others}


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Return two machines that run the release r1."""
    fleet = Fleet(tmp_path, monkeypatch)
    fleet.release("r1", SHOP)
    assert fleet.deploy("r1")
    return fleet


def test_callees_switch_first_and_each_old_version_stops_last(fleet: Fleet) -> None:
    fleet.release("r2", SHOP)

    assert fleet.deploy("r2")

    assert fleet.events == [
        *("start migrate r2 m1", "stop migrate r2 m1"),
        *("start api r2 m1", "start api r2 m2", "stop api r1 m1", "stop api r1 m2"),
        *("start web r2 m2", "stop web r1 m2", "start mail r2 m2", "stop mail r1 m2"),
        *("stop report r1 m2", "start report r2 m2", "apply"),
    ]
    assert fleet.canaries == ["api", "web"]
    assert fleet.output[0] == "db 7: unchanged."
    assert re.fullmatch(r"Folders in use: \S+/r1, \S+/r2", fleet.output[-1])


def test_second_run_and_dry_run_change_nothing(fleet: Fleet) -> None:
    fleet.release("r2", UPGRADED)

    assert fleet.deploy("r1")
    assert fleet.events == ["apply"]
    assert fleet.deploy("r2", is_dry=True)
    assert (fleet.events, fleet.output[0]) == (
        [],
        "db 8: would start. On m1. The old version stops first.",
    )


def test_rollback_switches_callers_first_and_repeats_no_job(fleet: Fleet) -> None:
    """Only the later release has the call from web to api, and only the earlier one has ads."""
    ads = 'services.ads.run = { command = "true", machines = ["m1"] }'
    fleet.release("r2", f"{SHOP}{ads}".replace('["api"]', '["ads"]'))
    fleet.release(
        "r3", SHOP + 'workers.new = { command = "true", calls = ["api"], machines = "all" }'
    )
    assert fleet.deploy("r2")
    assert fleet.deploy("r3")

    assert fleet.deploy("r2")

    order = "start ads r2 m1", "stop web r3 m2", "start api r2 m1"
    assert sorted(order, key=fleet.events.index) == list(order)
    assert fleet.events.index("stop new r3 m2") < fleet.events.index("start api r2 m1")
    assert (fleet.canaries, [each for each in fleet.events if "migrate" in each]) == ([], [])
    fleet.release("r4", SHOP, api="crash")  # Only its job succeeds.
    assert not fleet.deploy("r4")
    assert fleet.deploy("r3")
    assert fleet.events.index("stop api r2 m2") < fleet.events.index("start web r3 m2")


@pytest.mark.parametrize(
    ("modes", "text"),
    [
        ({"migrate": "crash"}, "migrate r2: failed. It exited with code 3 on m1."),
        ({"api": "crash"}, "Traceback"),
        ({"api": "faulty"}, "api r2: rejected. Its calls fail."),
        ({"api": "unhealthy"}, "within 120 s (--timeout). Its check fails."),
        (
            {"api": "loopback"},
            'Add mtls = "enforced" to [services.api], or let it listen on 0.0.0.0.',
        ),
    ],
)
def test_failed_release_leaves_the_old_one(fleet: Fleet, modes: dict[str, str], text: str) -> None:
    files = sorted(fleet.folder.glob("m?/etc/**/*"))
    fleet.release("r2", SHOP, **modes)

    assert not fleet.deploy("r2")

    assert text in "\n".join(fleet.output)
    assert "Nothing undoes the work of migrate." in fleet.output[-1]
    assert (fleet.running, sorted(fleet.folder.glob("m?/etc/**/*"))) == (_running("r1"), files)


def test_rejected_release_gets_no_second_attempt_by_accident(fleet: Fleet) -> None:
    fleet.release("r2", SHOP, api="faulty")
    assert not fleet.deploy("r2")

    with pytest.raises(WaypostError, match="rejected before"):
        fleet.deploy("r2")


def test_failure_names_the_programs_that_are_already_new(fleet: Fleet) -> None:
    fleet.release("r2", SHOP, mail="crash")

    assert not fleet.deploy("r2")

    assert re.search(r"mail r1-\w+ still runs. .* already new: api, web\.", fleet.output[-1])
    assert fleet.events[-1] == "withdraw all but migrate, api, web"


def test_program_with_data_stops_first_and_is_restored(fleet: Fleet) -> None:
    fleet.release("r2", UPGRADED, db="faulty")

    assert not fleet.deploy("r2")

    assert fleet.events[:4] == ["stop db 7 m1", "start db 8 m1", "stop db 8 m1", "start db 7 m1"]


def test_unchanged_program_keeps_its_folder_also_for_new_replicas(fleet: Fleet) -> None:
    pinned = SHOP + 'workers.cache = { command = "true", version = "1", machines = ["m1"] }'
    fleet.release("r2", pinned)
    fleet.release("r3", pinned.replace('"1",', '"1", replicas = 2,'))

    assert fleet.deploy("r2")
    assert fleet.deploy("r3")

    host = fleet.hosts["m1"]
    folders = [host.setting(e.name, "WorkingDirectory") for e in host.units.glob("shop-cache@*")]
    assert folders == [[str(fleet.folder / "srv/r2")]] * 2
    assert [each for each in fleet.events if "cache" in each] == ["start cache 1 m1"]


def test_script_in_the_command_is_part_of_the_version(fleet: Fleet) -> None:
    for name in "r2", "r3":
        fleet.release(name, SHOP.replace('"true", data', '"true --config=db.mode", data'), db=name)
        assert fleet.deploy(name)

    assert fleet.events[:2] == ["stop db 7 m1", "start db 7 m1"]


@pytest.mark.parametrize(
    "text",
    [
        MOVED,
        SHOP.replace("data = true, ", ""),
        SHOP.replace("services.db.run", "services.db = {}\n#"),
    ],
    ids=["moved", "dropped", "removed"],
)
def test_data_is_left_only_with_the_option(fleet: Fleet, text: str) -> None:
    fleet.release("r2", text)

    with pytest.raises(Invalid, match=r"db has data on m1.*--leave-data db"):
        fleet.deploy("r2")

    assert fleet.deploy("r2", leaves="db")


def test_data_on_a_missing_machine_is_not_replaced_silently(fleet: Fleet) -> None:
    fleet.release("r2", MOVED)
    fleet.release("r3", SHOP.replace('["m2"]', '["m1"]'))
    assert fleet.deploy("r2", leaves="db")
    assert fleet.events[:2] == ["stop db 7 m1", "start db 7 m2"]

    fleet.hosts["m2"].states.clear()
    with pytest.raises(Invalid, match="db has data on m2"):
        fleet.deploy("r3", "m1")

    assert fleet.deploy("r3", "m1", leaves="db")
    assert "m2 is not in this deploy, and may still run api, db, mail, report, web." in "\n".join(
        fleet.output
    )


@pytest.mark.slow
def test_secrets_reach_only_their_program_and_change_its_version(fleet: Fleet) -> None:
    text = SHOP.replace('mail = { command = "true",', 'mail = { command = "true", env.A = "$A",')
    fleet.release("r2", text, env="A=\"hunter2 'a' \\\\ $b\\n#\\\\\"\nOTHER=1")
    secret = read_env_file(fleet.folder / "srv/r2/.env")["A"]
    assert fleet.deploy("r2")

    saved = {e.name[:3]: read_env_file(e) for e in fleet.folder.glob("m2/var/**/*.env")}
    assert (saved["mai"], saved["web"], secret[:7]) == ({"A": secret}, {}, "hunter2")
    assert not any("hunter2" in e.read_text() for e in fleet.folder.glob("m?/etc/*/*/shop-*"))
    assert (fleet.folder / "srv/r2/.env").stat().st_mode & 0o077 == 0
    assert not (fleet.hosts["m2"].root / "var/lib/waypost-deploy/shop/key").exists()

    fleet.release("r2", text, env="A=other")
    assert fleet.deploy("r2")
    assert fleet.events == ["start mail r2 m2", "stop mail r2 m2", "apply"]


MISTAKES = {
    'workers.a = { command = "true" }': "a does not say where it runs",
    'workers.a = { command = "true", machines = ["m9"] }': "in this deploy are m1, m2",
    'workers.a = { command = "true $HOSTNAME", machines = "all" }': "$HOSTNAME is not set",
    'workers.a = { command = "./missing", machines = ["m2"] }': "Cannot find the program",
    'workers.a = { command = "true", machines = "all", data = true }': "Give it a version",
    'workers.mail2345678901234567890123456 = { command = "true" }': "up to 31 lowercase",
    'workers.taken = { command = "true", machines = "all" }': "shop-taken has another purpose",
    'jobs.a = { command = "true", machines = "all", schedule = "1\\n2" }': "is invalid",
    'services.b.run = { command = "true", only = "up" }\n'
    'jobs.a = { command = "true", machines = "all", upstreams.B = "pg://b.waypost" }': "has only =",
}


@pytest.mark.parametrize("text", MISTAKES)
def test_mistake_is_found_before_the_first_change(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("HOSTNAME", "of the shell")
    fleet.hosts["m2"].users["shop-taken"] = "Another application"
    fleet.release("r2", SHOP + text)

    with pytest.raises(WaypostError, match=re.escape(MISTAKES[text])):
        fleet.deploy("r2")

    assert fleet.events == []


def test_rollback_does_not_repeat_a_job_that_was_dropped(fleet: Fleet) -> None:
    fleet.release("r2", SHOP.replace("jobs.migrate", "#").replace('after = ["migrate"],', ""))
    assert fleet.deploy("r2")

    assert fleet.deploy("r1")

    assert "migrate r1: done before." in fleet.output


@pytest.mark.parametrize("folder", ["r1", "build2/r1"])
def test_other_release_with_an_earlier_name_is_new(fleet: Fleet, folder: str) -> None:
    fleet.release("r2", SHOP)
    assert fleet.deploy("r2")
    fleet.release(
        folder, SHOP.replace('"true", calls', '"true again", calls') if folder == "r1" else SHOP
    )

    assert fleet.deploy(folder)

    assert (fleet.events[0], fleet.canaries) == ("start migrate r1 m1", ["api", "web"])


def test_canary_waits_for_an_old_version_that_is_starting(fleet: Fleet) -> None:
    fleet.release("r2", SHOP.replace('calls = ["db"], ', ""))
    fleet.healthy_s = fleet.now_s + 8

    assert fleet.deploy("r2")

    assert fleet.started_s["api r2"] >= fleet.healthy_s


def test_copied_data_is_adopted_only_with_the_option(fleet: Fleet) -> None:
    fleet.release("r2", MOVED)
    (fleet.hosts["m2"].root / "var/lib/shop-db").mkdir()

    with pytest.raises(Invalid, match="/var/lib/shop-db exists"):
        fleet.deploy("r2")

    assert fleet.deploy("r2", leaves="db")


def test_moving_data_never_runs_twice_and_returns_after_a_failure(fleet: Fleet) -> None:
    fleet.release("r2", MOVED.replace('"7"', '"8"'), db="faulty")
    assert not fleet.deploy("r2", leaves="db")
    assert fleet.running == _running("r1")

    fleet.release("r3", MOVED, db="crash")
    assert not fleet.deploy("r3", leaves="db")
    for number in range(1, fleet.counts["requests"]):
        fleet.kill_at = number
        assert not fleet.deploy("r3", leaves="db")  # The fleet checks the number of databases.
        assert fleet.deploy("r1")
        assert fleet.running == _running("r1")


def test_one_of_several_nodes_needs_machines_too(fleet: Fleet) -> None:
    fleet.release("r2", 'workers.a.command = "true"')
    fleet.nodes = 3

    with pytest.raises(Invalid, match="a does not say where it runs"):
        fleet.deploy("r2", "m1")


def test_machine_without_a_node_does_not_lead(fleet: Fleet) -> None:
    with pytest.raises(WaypostError, match="m2 has no node"):
        fleet.deploy("r1", "m2 m1")


def test_link_cannot_give_a_program_a_file_of_root(fleet: Fleet) -> None:
    fleet.release("r2", SHOP)
    fleet.release("other", SHOP, env="A=1")
    (fleet.folder / "srv/r2/.env").symlink_to("../other/.env")

    with pytest.raises(Invalid, match=r"\.env is not a file below"):
        fleet.deploy("r2")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "power cut"])
def test_every_interruption_leaves_accepted_versions_and_converges(
    fleet: Fleet, fault: str
) -> None:
    fleet.release("r2", UPGRADED)
    for name, host in fleet.hosts.items():
        shutil.copytree(host.root, fleet.folder / "copies" / name, symlinks=True)
    assert fleet.deploy("r2")
    count = fleet.counts["requests" if fault == "kill" else "operations"]
    assert count > 40

    for number in range(1, count + 1):
        for name, host in fleet.hosts.items():
            shutil.rmtree(host.root)
            shutil.copytree(fleet.folder / "copies" / name, host.root, symlinks=True)
            host.boot()
        setattr(fleet, "kill_at" if fault == "kill" else "cut_at", number)

        assert not fleet.deploy("r2")

        migrations = fleet.events.count("start migrate r2 m1")
        for name, host in fleet.hosts.items():
            if not host.is_on:
                host.boot()
            assert host.running == fleet.accepted(host), number
            assert len(host.running) == len(_running("r1")[name]), number
        assert fleet.deploy("r2")
        assert fleet.running == _running("r2", db="8"), number
        assert not list(fleet.folder.glob("m?/**/*@r1-*")), number
        assert fault != "kill" or migrations + fleet.events.count("start migrate r2 m1") == 1
