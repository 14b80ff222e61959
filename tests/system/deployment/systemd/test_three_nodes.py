"""Releases, failures and a reboot on three machines with a node each.

The tests share the machines, and each starts from the release that is accepted by then.
"""

import re
from collections.abc import Iterator

import pytest

from tests.support.pages import Page
from tests.support.systemd_machines import PYTHON, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import Shop
from tests.system.procedures.guides import blocks

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.xdist_group("three_nodes"),
    pytest.mark.timeout(600),
]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with booted(tmp_path_factory.mktemp("machines"), ["m1", "m2", "m3", "laptop"]) as machines:
        m1, m2, m3, laptop = machines
        places = {"db": [m1], "migrate": [m2], "api": [m1, m2], "web": [m1, m3], "gateway": [m1]}
        shop = Shop(laptop, [m1, m2, m3], places | {"mail": [m3], "report": [m2]})
        shop.install_three_nodes()
        shop.deploy(shop.release())
        yield shop


def test_printed_commands_install_three_nodes_and_can_be_repeated(shop: Shop) -> None:
    for each in shop.machines:
        pid = each.run("systemctl show --property=MainPID --value waypost")
        assert each.run(f"stat --format=%U /proc/{pid}") == "waypost"
        assert "is unchanged" in each.run("sh /srv/install.sh")
        assert each.run("systemctl show --property=MainPID --value waypost") == pid
        members = each.run("waypost cluster status --json")
        assert len(re.findall(r'"votes": ?true', members)) == 3, members
    shop.expect_settled()


def test_dependent_services_and_their_rollback_lose_no_request(shop: Shop) -> None:
    before, after = shop.accepted, shop.release("migrate", "api", "web", hold_s=10)
    old, new = before.versions, after.versions
    # The old api lacks the route of the new web.
    pairs = (old["web"], old["api"]), (old["web"], new["api"]), (new["web"], new["api"])
    possible = {f"200 gateway=r1 web={web} api={api}" for web, api in pairs}
    starts = shop.starts("gateway", shop.machines[0])
    for release in after, before:
        with shop.load() as responses:
            shop.deploy(release)
        assert set(responses) == possible
        shop.expect_settled()
    assert shop.starts("gateway", shop.machines[0]) == starts
    migrations = shop.starts("migrate", shop.machines[1])
    assert migrations[-2:] == [old["migrate"], new["migrate"]]


@pytest.mark.parametrize("changed", [("api", "web"), ("migrate", "api"), ("mail",)], ids="+".join)
def test_crash_leaves_the_old_release_serving(shop: Shop, changed: tuple[str, ...]) -> None:
    with shop.load() as responses:
        output = shop.deploy(shop.release(*changed, fault="crash", hold_s=10), code=5)
    assert f"{changed[0]} is broken." in output
    old = shop.accepted.versions
    assert set(responses) == {f"200 gateway=r1 web={old['web']} api={old['api']}"}
    shop.expect_serving(old)
    shop.deploy(shop.release(changed[0]))
    shop.expect_settled()


def test_program_with_data_returns_after_its_successor_fails(shop: Shop) -> None:
    old = shop.accepted.versions["db"]
    rows = int(shop.post("db").pop().split()[-1])
    shop.deploy(failing := shop.release("db", fault="crash"), code=5)
    poll_until(lambda: shop.post("db") == {f"200 db={old} {rows + 1}"})
    assert shop.starts("db", shop.machines[0])[-2:] == [failing.versions["db"], old]
    shop.deploy(fixed := shop.release("db"))
    assert shop.post("db") == {f"200 db={fixed.versions['db']} {rows + 2}"}
    shop.expect_settled()


def test_worker_and_timer_switch_last(shop: Shop) -> None:
    output = shop.deploy(release := shop.release("mail", "report", "api"))
    name = release.versions["report"]
    assert re.findall(rf"^(\w+) {name}-", output, re.MULTILINE) == ["api", "mail", "report"]
    assert shop.starts("mail", shop.machines[2])[-1] == name
    poll_until(lambda: name in shop.starts("report", shop.machines[1]))
    shop.expect_settled()


def test_scheduled_job_runs_on_request(shop: Shop) -> None:
    machine, command = shop.machines[1], Page("deploy.md").command("systemctl start")
    shop.deploy(shop.release("report"))  # systemd still lists the deleted unit of the old version.
    runs = len(shop.starts("report", machine))
    machine.run(f"{command}; {command}; {command}")  # The first may join a run of the timer.
    assert len(shop.starts("report", machine)) >= runs + 2


def test_upgrade_of_waypost_restarts_no_program(shop: Shop) -> None:
    new = "/opt/waypost-2"
    lines = blocks("Upgrade a cluster").splitlines()
    link, install, units, processes = (
        next(each for each in lines if each.startswith(start))
        for start in ("ln ", "waypost serve", "grep ", "pgrep ")
    )
    script = f'#!/bin/sh\nexec {PYTHON.replace("/opt/waypost", new)} -P -m waypost "$@"\n'
    places = [(name, each) for name in ("db", "gateway", "api") for each in shop.places[name]]
    starts = [shop.starts(*each) for each in places]

    with shop.load() as responses:
        for each in shop.machines:
            each.run(f"cp -a /opt/waypost {new}")  # The machines have no package index.
            each.write(f"{new}/bin/waypost", script, 0o755)
            assert "is ready" in each.run(f"{link}; {install}")
        shop.expect_settled()
        assert [shop.starts(*each) for each in places] == starts
        shop.deploy(shop.release("api"))

    assert {each.split()[0] for each in responses} == {"200"}
    assert shop.starts(*places[0]) == starts[0]
    # No unit needs the old folder, but the programs that have kept running do.
    assert shop.machines[0].attempt(units).code == 1  # grep has found nothing.
    with_old_build = re.findall(
        r"waypost run .* (\w+)$", shop.machines[0].run(processes), re.MULTILINE
    )
    assert set(with_old_build) == {"db", "gateway", "web"}


def test_application_returns_after_a_power_cut_without_a_quorum(shop: Shop) -> None:
    first, *others = shop.machines
    shop.expect_settled()
    migrations = shop.starts("migrate", others[0])
    for each in shop.machines:
        each.cut_power()
    try:
        first.boot()
        shop.expect_responses(shop.accepted.versions)
    finally:
        for each in others:
            each.boot()
    shop.expect_serving(shop.accepted.versions)
    with shop.load():  # An instance that has failed calls stays faulty until it gets more.
        shop.expect_settled()
    assert shop.starts("migrate", others[0]) == migrations
