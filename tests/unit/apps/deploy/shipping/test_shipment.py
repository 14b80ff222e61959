"""Tests for the releases, the variables and the rollbacks of ``waypost deploy --from``."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.tables import database, job, service, worker
from tests.unit.apps.deploy.team import API, WEB, Team
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.shipping.shipment import BuildFailed
from waypost._apps.deploy.shipping.variables import Share, StoredShares
from waypost._apps.deploy.state import MachineState
from waypost._base.protocol.versions import V1
from waypost.errors import Invalid, Rejected

SECRETS = "PASSWORD=first-password\nKEY=first-key\n"
IN_ORDER = API + WEB + 'services.web.run.calls = ["api"]\n'
"""With this file, api is accepted before web fails."""


def _stored_text(host: Host) -> str:
    files = [path for path in host.root.rglob("*") if path.is_file()]
    return "".join(path.read_text(errors="replace") for path in files)


def _in_use(host: Host, program: str) -> str:
    version = UnitFiles(host.root, "shop").accepted()[program].version
    return (host.private / f"{program}@{version}.env").read_text()


def _current(team: Team) -> str:
    assert team.fleet.registry.record
    return Path(team.fleet.registry.record.current).name


@pytest.fixture
def team(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Team:
    return Team(fleet, monkeypatch)


# Releases


def test_repeated_command_repeats_no_job_and_no_build(team: Team) -> None:
    text = 'build = "make"\n' + API + job("migrate")
    team.ship("a", text, SECRETS)

    team.ship("a", text, SECRETS.replace("first-key", "other-key"))

    assert team.fleet.events == ["apply"]
    assert len(team.builds) == 2


def test_variable_of_the_build_makes_a_new_release(team: Team) -> None:
    text = 'build = "make KEY=$KEY"\n' + API + job("migrate")
    team.ship("a", text, SECRETS)

    team.ship("a", text, SECRETS.replace("first-key", "other-key"))

    assert team.builds == [{"KEY": "first-key"}] * 2 + [{"KEY": "other-key"}] * 2
    assert team.fleet.events[0].startswith("start migrate")


def test_failed_build_changes_nothing(team: Team) -> None:
    text = 'build = "make"\n' + API + WEB
    team.ship("a", text, SECRETS)
    record = team.fleet.registry.record
    team.write("b", text)
    team.fails_on = "m2"

    with pytest.raises(BuildFailed, match="m2: It failed"):
        team.deploy("PASSWORD=other-password")

    assert team.fleet.registry.record == record
    assert team.stored_code(team.fleet.m1) == ["a"]
    assert "other-password" not in _stored_text(team.fleet.m1)


def test_failed_release_is_built_again_unless_a_program_runs_from_it(team: Team) -> None:
    text = 'build = "make"\n' + job("migrate", "m2") + IN_ORDER
    team.ship("a", text, SECRETS)
    team.write("b", text)
    team.fail("web")
    assert not team.deploy()
    team.fleet.modes = {}
    team.builds.clear()

    assert team.deploy(), team.fleet.output

    assert "Building on m2." in team.fleet.output  # On m1, api runs from it.
    assert (team.code, len(team.builds)) == ({"b"}, 1)
    assert {event.split()[1] for event in team.fleet.events[:-1]} == {"web"}


def test_failed_releases_do_not_pile_up(team: Team) -> None:
    team.ship("a", env=SECRETS)

    for code in "bcd":
        team.write(code)
        team.fail("api")
        assert not team.deploy()

    assert team.stored_code(team.fleet.m1) == ["a", "d"]


def test_missing_variable_is_refused_before_the_build(team: Team) -> None:
    team.write("a", 'build = "make"\n' + API)

    with pytest.raises(Invalid, match=r"\$PASSWORD is not set.*--env-file"):
        team.deploy()

    assert (team.builds, team.stored_code(team.fleet.m1)) == ([], [])


def test_dry_run_neither_builds_nor_leaves_a_release(team: Team) -> None:
    team.write("a", 'build = "make"\n' + API.replace('"true', '"built/api'))

    assert team.deploy(SECRETS, is_dry=True)

    assert (team.builds, team.stored_code(team.fleet.m1)) == ([], [])
    assert "first-password" not in _stored_text(team.fleet.m1)


def test_old_releases_are_deleted_unless_they_are_needed(team: Team) -> None:
    text = database() + API
    team.ship("1", text, SECRETS)
    for code in "2345678":
        team.ship(code, text)

    assert team.stored_code(team.fleet.m1) == list("145678")  # The database runs from the first.
    assert team.stored_code(team.fleet.m2) == list("45678")


def test_other_project_with_the_same_source_is_refused(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.write("b")
    team.origin = "blog"

    for flags in {}, {"rollback": True}, {"is_removal": True}:
        with pytest.raises(Rejected, match="repository shop, but this project has the Git origin"):
            team.deploy(**flags)
    assert team.deploy(is_same_application=True)


@pytest.mark.parametrize("source", [".", "/etc", "My Shop"])
def test_source_that_is_no_plain_name_changes_nothing(team: Team, source: str) -> None:
    (team.project / "services.toml").write_text(f'source = "{source}"\n{API}')

    with pytest.raises(Invalid, match="source"):
        team.deploy(SECRETS, is_dry=True)

    assert team.fleet.m1.operations == []


@pytest.mark.parametrize("file", ["services.toml", "code"])
def test_release_that_was_edited_on_a_machine_is_refused(team: Team, file: str) -> None:
    team.ship("a", env=SECRETS)
    (edited,) = team.fleet.m2.root.glob(f"releases/shop/*/{file}")
    edited.write_text(f"{edited.read_text()}# A quick fix\n")

    with pytest.raises(Rejected, match=f"Somebody has changed .*/{file} on the machine"):
        team.deploy()


def test_deleted_release_is_replaced_only_by_a_successful_build(team: Team) -> None:
    team.ship("a", 'build = "make"\n' + API, SECRETS)
    (folder,) = team.fleet.m1.root.glob("releases/shop/*")
    shutil.rmtree(folder)
    team.fails_on = "m1"

    with pytest.raises(Rejected, match="without --dry-run"):
        team.deploy(is_dry=True)
    with pytest.raises(BuildFailed):
        team.deploy()

    assert not folder.exists()


def test_older_cluster_version_is_refused(team: Team) -> None:
    team.fleet.registry.version = V1
    team.write("a")

    with pytest.raises(Rejected, match="cluster upgrade"):
        team.deploy(SECRETS)


def test_move_from_own_folders_keeps_the_database_and_a_versioned_job(team: Team) -> None:
    text = database(**{"env.P": "${PASSWORD:-dev}"}) + job("seed", version="1") + WEB
    team.fleet.release("r1", text, SECRETS)
    assert team.fleet.deploy("r1")
    team.write("a", text)

    with pytest.raises(Rejected, match="lacks PASSWORD"):
        team.deploy()
    assert team.deploy(SECRETS)

    assert {event.split()[1] for event in team.fleet.events[:-1]} == {"web"}


def test_restart_and_removal_ignore_the_projects_files(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.write("b")

    assert team.deploy(restarted=["api"])
    assert team.code == {"a"}
    assert team.deploy(is_removal=True)

    for host in team.fleet.hosts.values():
        assert (host.running, team.stored_code(host)) == ([], [])
        assert "first-" not in _stored_text(host)


# Variables


def test_each_machine_gets_only_its_variables(team: Team) -> None:
    team.ship("a", env=f"{SECRETS}SPARE=first-spare")

    on_m1, on_m2 = map(_stored_text, team.fleet.hosts.values())
    assert ["first-password" in on_m1, "first-key" in on_m1] == [True, False]
    assert ["first-password" in on_m2, "first-key" in on_m2] == [False, True]
    assert "first-spare" not in on_m1 + on_m2
    assert "first-" not in str(team.fleet.registry.record)


def test_file_with_the_secrets_stays_behind_in_later_deploys_too(team: Team) -> None:
    team.ship("a", env=SECRETS)

    team.ship("b")

    assert "first-password" not in _stored_text(team.fleet.m2)


def test_new_variables_are_refused_if_an_unquoted_one_gets_spaces(team: Team) -> None:
    team.ship("a", API + worker("mail", "m1", command="true $OPTS"), f"{SECRETS}OPTS=-a")

    with pytest.raises(Invalid, match=r"The value of \$OPTS has spaces"):
        team.deploy(f'{SECRETS}OPTS="-a -b"')


def test_secrets_of_another_environment_stay_behind(team: Team) -> None:
    (team.project / "staging-secrets").write_text("PASSWORD=staging-password")
    state = team.fleet.m1.private.with_name("shop.staging")
    StoredShares(state).store("abc", Share(paths=("staging-secrets",)))

    team.ship("a", env=SECRETS)

    assert "staging-password" not in _stored_text(team.fleet.m2)


def test_variable_that_was_not_sent_never_gets_its_default(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.write("a", API + WEB.replace('"m2"', '"m1"'))

    with pytest.raises(Rejected, match=r"lacks KEY\. .*--env-file"):
        team.deploy()


def test_variables_of_a_failed_deploy_are_forgotten(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.write("b")
    team.fail("api")
    assert not team.deploy("PASSWORD=wrong-password")
    team.fleet.modes = {}

    team.ship("c")

    assert "first-password" in _in_use(team.fleet.m1, "api")
    assert "wrong-password" not in _stored_text(team.fleet.m1)


def test_failure_after_the_last_step_adopts_the_variables_and_keeps_the_way_back(
    team: Team,
) -> None:
    team.ship("a", env=SECRETS)
    team.fleet.registry.unenforced = "A caller has no certificate."
    for code in "bc":
        team.write(code)
        assert not team.deploy("PASSWORD=second-password")
    team.fleet.registry.unenforced = ""

    assert team.deploy(rollback=True)

    assert team.code == {"a"}
    assert "second-password" in _in_use(team.fleet.m1, "api")


@pytest.mark.parametrize(
    ("first", "second"), [("P=old", "P=new"), ("P=old", "X=1"), ("X=1", "P=new"), (None, "P=new")]
)
def test_values_of_half_a_deploy_are_never_undone_silently(
    team: Team, first: str | None, second: str
) -> None:
    text = IN_ORDER.replace("$PASSWORD", "${P:-none}").replace("KEY:-", "P:-")
    team.ship("a", text, first)
    team.write("b", text)
    team.fail("web")
    assert not team.deploy(second)
    team.fleet.modes = {}
    in_use = _in_use(team.fleet.m1, "api"), _in_use(team.fleet.m2, "web")
    assert in_use[0] != in_use[1]

    with pytest.raises(Rejected, match=r" P\b.*--env-file"):
        team.deploy()
    assert team.deploy(rollback=True), team.fleet.output

    assert team.code == {"a"}
    assert (_in_use(team.fleet.m1, "api"), _in_use(team.fleet.m2, "web")) == in_use
    assert any("machine: P of api." in line for line in team.fleet.output)
    for restarted in (), ("api",):
        with pytest.raises(Rejected, match=r" P\b.*--env-file"):
            team.deploy(restarted=restarted)
    assert team.deploy(second)
    team.ship("c", text)


def test_program_that_a_rollback_restores_gets_the_saved_value_unchanged(team: Team) -> None:
    text = IN_ORDER.replace("$PASSWORD", "${P:-none}")
    team.ship("a", text + worker("mail", "m1", **{"env.P": "${P:-none}"}))
    with_mail = _current(team)
    team.ship("b", text)
    team.write("c", text)
    team.fail("web")
    assert not team.deploy(r"P='back\slash ${braces}'")
    team.fleet.modes = {}

    assert team.deploy(rollback=True, to=with_mail), team.fleet.output

    assert "slash" in _in_use(team.fleet.m1, "api")
    assert _in_use(team.fleet.m1, "mail") == _in_use(team.fleet.m1, "api")


def test_value_that_only_a_job_has_got_needs_the_file_too(team: Team) -> None:
    text = API + job("migrate", **{"env.P": "$PASSWORD"})
    team.ship("a", text, SECRETS)
    team.write("b", text)
    team.fail("api")
    assert not team.deploy("PASSWORD=second-password")
    team.fleet.modes = {}

    with pytest.raises(Rejected, match=r"PASSWORD of migrate.*--env-file"):
        team.deploy()
    assert team.deploy(SECRETS)
    assert team.deploy()


def test_values_that_restart_nothing_do_not_ask_for_the_file(team: Team) -> None:
    text = job("seed", version="1", **{"env.P": "$PASSWORD"}) + database(**{"env.U": "$USER"})
    text += service("api", "$MACHINES")
    team.ship("a", text, "PASSWORD=1\nMACHINES=m1\nUSER=ann")
    team.ship("a", text, "PASSWORD=2\nMACHINES=m1,m2\nUSER=ann")

    team.ship("b", text)


def test_machine_that_has_missed_a_change_needs_the_file(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.write("a", API)
    team.fleet.m2.cut_power()
    assert team.deploy(SECRETS.replace("first", "second"), hosts="m1")
    team.fleet.m2.boot()
    team.write("a")

    with pytest.raises(Rejected, match=r"missed a change.*--env-file"):
        team.deploy()


def test_machine_that_returns_with_an_old_secret_is_named(team: Team) -> None:
    second = SECRETS.replace("first", "second")
    team.ship("a", IN_ORDER, SECRETS)
    team.fleet.after[f"start api {_current(team)} m1"] = team.fleet.m2.cut_power
    assert not team.deploy(second)  # Both machines have stored the file, but web does not use it.
    team.write("a", API)
    assert team.deploy(second, hosts="m1", without=["m2"]), team.fleet.output
    team.fleet.m2.boot()
    team.write("a", IN_ORDER)

    with pytest.raises(Rejected, match=r"is behind.*KEY of web.*--env-file"):
        team.deploy()

    assert team.deploy(second), team.fleet.output
    assert "second-key" in _in_use(team.fleet.m2, "web")


def test_stale_first_machine_gets_the_variables_after_a_restore(team: Team) -> None:
    second = SECRETS.replace("first", "second")
    team.fleet.m2.has_node = True
    team.fleet.m2.grants = None
    team.ship("a", env=SECRETS)
    backup = team.fleet.registry.record
    team.fleet.m1.cut_power()
    team.write("a", WEB)
    assert team.deploy(second, hosts="m2", without=["m1"]), team.fleet.output
    team.fleet.m1.boot()
    team.fleet.registry.record = backup
    team.write("a")

    with pytest.raises(Rejected, match=r"missed a change.*--env-file"):
        team.deploy()

    assert team.deploy(second), team.fleet.output
    assert "second-password" in _in_use(team.fleet.m1, "api")


# Rollbacks


def test_rollback_has_todays_password(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.ship("b", env=SECRETS.replace("first", "second"))

    assert team.deploy(rollback=True)

    assert team.code == {"a"}
    assert "second-password" in _in_use(team.fleet.m1, "api")
    assert "first-password" not in _stored_text(team.fleet.m1)


def test_rollback_never_returns_to_a_release_that_was_rolled_back(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.ship("b")
    team.ship("bad")
    assert team.deploy(rollback=True)
    team.ship("c")

    for expected in "b", "a":
        assert team.deploy(rollback=True)
        assert team.code == {expected}
    with pytest.raises(Rejected, match="No release is known from before"):
        team.deploy(rollback=True)


def test_rollback_after_half_a_deploy_returns_to_the_last_success(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.ship("b")
    name = _current(team)
    team.write("c", IN_ORDER)
    team.fail("web")

    assert not team.deploy()

    assert team.fleet.output[-1].endswith(f"--rollback --to {name}")
    for expected in "b", "a":
        assert team.deploy(rollback=True)
        assert team.code == {expected}


@pytest.mark.parametrize("fault", ["build", "crash", "variable", "build's variable", "origin"])
def test_rollback_that_would_change_nothing_names_the_way_back(team: Team, fault: str) -> None:
    text = 'build = "make"\n' + API + WEB
    team.ship("a", text, SECRETS)
    name = _current(team)
    team.ship("b", text)

    edits = {"variable": ("$PASSWORD", "$NEW"), "build's variable": ("make", "make $NEW")}
    team.write("c", text.replace(*edits.get(fault, ("", ""))))
    team.fail("api")
    team.fails_on = "m1" if fault == "build" else ""
    team.origin = "blog" if fault == "origin" else "shop"
    with suppress(Invalid, Rejected):
        assert not team.deploy()
    assert fault == "origin" or "nothing needs a rollback" in team.fleet.output[-1]
    team.origin = "shop"

    for _ in range(2):
        with pytest.raises(Rejected, match=f"would change nothing.* --rollback --to {name}$"):
            team.deploy(rollback=True)
        assert team.code == {"b"}
    for _ in range(2):
        assert team.deploy(rollback=True, to=name)
        assert team.code == {"a"}


def test_printed_rollback_lets_a_failed_releases_migration_run_again(team: Team) -> None:
    text = job("migrate") + API
    team.ship("a", text, SECRETS)
    team.write("b", text)
    team.fail("api")
    assert not team.deploy()
    team.fleet.modes = {}

    _, _, name = team.fleet.output[-1].partition("--rollback --to ")
    assert team.deploy(rollback=True, to=name)
    assert team.deploy()

    assert team.fleet.events[0].startswith("start migrate")


def test_plain_rollback_forgets_the_migration_of_a_release_that_has_failed_twice(
    team: Team,
) -> None:
    text = job("migrate") + API
    team.ship("a", text, SECRETS)
    team.ship("b", text)
    team.write("c", text)
    team.fail("api")
    for _ in range(2):
        assert not team.deploy()
        assert team.fleet.output[-1].endswith(f"--rollback --to {_current(team)}")
    team.fleet.modes = {}

    assert team.deploy(rollback=True)
    assert team.code == {"b"}
    assert team.deploy()

    assert team.fleet.events[0].startswith("start migrate")


def test_migration_from_before_the_last_success_needs_no_rollback(team: Team) -> None:
    text = job("migrate") + API
    team.ship("a", text, SECRETS)
    team.write("b", text)
    team.fail("api")
    assert not team.deploy()
    team.fleet.modes = {}
    team.ship("c", text)

    team.write("d", text.replace("$PASSWORD", "$NEW"))
    with pytest.raises(Invalid):
        team.deploy()

    with pytest.raises(Rejected, match="would change nothing"):
        team.deploy(rollback=True)


@pytest.mark.parametrize("has_node", [True, False])
def test_outdated_record_deletes_no_accepted_release(team: Team, has_node: bool) -> None:
    fleet = team.fleet
    if has_node:
        fleet.m2.has_node, fleet.m2.grants = True, None
    text = service("api", "m2")
    team.ship("a", text)
    backup = fleet.registry.record
    assert backup
    for code in "bcd":
        team.ship(code, text)
    fleet.registry.record = backup
    MachineState(fleet.m1.root, "shop").store_copy(backup)

    team.write("e", service("api", "m2", **{"env.KEY": "$MISSING"}))
    with pytest.raises(Invalid):
        team.deploy()

    assert set(team.stored_code(fleet.m2)) >= set("abcd")


def test_failed_rebuild_leaves_the_folder_of_a_job_with_a_version(team: Team) -> None:
    text = 'build = "make"\n' + job("user", version="$NAME") + service("api")
    team.ship("a", text, "NAME=a")
    team.write("b", text)
    team.fail("api")
    assert not team.deploy("NAME=b")
    team.fails_on = "m1"
    with suppress(BuildFailed):
        assert not team.deploy("NAME=b")
    team.fails_on = ""
    team.fleet.modes = {}

    team.ship("c", text, "NAME=b")

    assert "b" in team.stored_code(team.fleet.m1)


@pytest.mark.parametrize("others", ["", database()], ids=["alone", "with a database"])
@pytest.mark.parametrize("code", ["a", "b"])
def test_first_machines_key_repeats_no_migration(team: Team, code: str, others: str) -> None:
    fleet = team.fleet
    fleet.m2.has_node, fleet.m2.grants = True, None
    text = 'build = "make $MODE"\n' + job("migrate") + service("api") + others
    team.ship("a", text, "MODE=fast")
    fleet.registry.key = "another key"
    (fleet.m2.private / "key").write_text("another key")
    team.write(code, text)

    events = list[str]()
    for hosts in "m2 m1", "m2 m1", "m1 m2":
        assert team.deploy(hosts=hosts)
        events += fleet.events

    assert sum(event.startswith("start migrate") for event in events) == (code == "b")
    assert not any(event.startswith("start db") for event in events)


def test_refused_dry_run_does_not_count_as_failed(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.ship("b")
    team.write("c", API.replace("$PASSWORD", "$NEW"))
    with pytest.raises(Invalid):
        team.deploy(is_dry=True)

    assert team.deploy(rollback=True)

    assert team.code == {"a"}


@pytest.mark.parametrize("full", ["m1", "m2", "m1 m2"])
@pytest.mark.parametrize("flags", [{}, {"restarted": ["api"]}, {"is_removal": True}])
def test_deploy_on_a_full_disk_counts_as_failed(
    team: Team, full: str, flags: dict[str, Any]
) -> None:
    team.ship("a", env=SECRETS)
    team.ship("b")
    team.write("c")
    team.fleet.full_disks = set(full.split())
    with suppress(Rejected):
        assert not team.deploy(**flags)
    team.fleet.full_disks = set()
    for host in team.fleet.hosts.values():
        host.boot()

    with suppress(Rejected):
        team.deploy(rollback=True)

    assert team.code == {"b"}


def test_rollback_goes_only_to_an_accepted_release(team: Team) -> None:
    team.ship("a", env=SECRETS)
    team.write("b")
    team.fail("api")
    assert not team.deploy()
    assert team.fleet.registry.record
    failed = Path(team.fleet.registry.record.releases[-1].folder).name

    with pytest.raises(Rejected, match=f"no accepted release .* Choose from {_current(team)}.$"):
        team.deploy(rollback=True, to=failed)


@pytest.mark.parametrize("is_rollback", [False, True])
def test_rollback_ends_well_after_a_kill_at_any_request(
    team: Team, tmp_path_factory: pytest.TempPathFactory, is_rollback: bool
) -> None:
    fleet = team.fleet
    team.ship("a", env=SECRETS)
    team.ship("b")
    team.ship("c")
    team.write("d")
    restore = _saved(fleet, tmp_path_factory.mktemp("saved") / "machines")

    outcomes = list[set[str]]()
    for request in count(1, 5):
        restore()
        fleet.kill_at = request
        if team.deploy(SECRETS.replace("first", "second"), rollback=is_rollback):
            break

        passwords = _in_use(fleet.m1, "api"), _in_use(fleet.m2, "web")
        try:
            assert team.deploy(rollback=True), fleet.output
        except Rejected as error:
            assert "would change nothing" in error.message  # noqa: PT017  (only after some kills)
        outcomes.append(team.code)
        assert (_in_use(fleet.m1, "api"), _in_use(fleet.m2, "web")) == passwords

    # A release that is killed before its first change has not begun.
    allowed = [{"b"}] if is_rollback else [{"b"}, {"c"}]
    assert sorted(set(map(frozenset, outcomes)), key=outcomes.index) == allowed
    assert outcomes[3:] == [allowed[-1]] * len(outcomes[3:])


def _saved(fleet: Fleet, folder: Path) -> Callable[[], None]:
    """Return a function that brings the machines and the registry back to their present state."""
    record = fleet.registry.record
    tokens = dict(fleet.registry.tokens)
    for host in fleet.hosts.values():
        shutil.copytree(host.root, folder / host.name, symlinks=True)

    def restore() -> None:
        fleet.registry.record = record
        fleet.registry.tokens = dict(tokens)
        for host in fleet.hosts.values():
            shutil.rmtree(host.root)
            shutil.copytree(folder / host.name, host.root, symlinks=True)
            host.boot()

    return restore
