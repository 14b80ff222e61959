"""Tests for the firewall rules that keep deployed programs away from each other's ports."""

import re

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import service, timer, worker
from waypost.errors import Rejected

API = service("api") + 'services.api.mtls = "enforced"\n'


def _rules(fleet: Fleet) -> str:
    file = fleet.m1.root / "etc/waypost-neighbors.nft"
    return file.read_text() if file.exists() else ""


def _owners(fleet: Fleet) -> dict[int, str]:
    """Return the user that may reach each private port."""
    users = dict(enumerate(fleet.m1.users, 900))
    pairs = re.findall(r"(\d+) \. (\d+)", _rules(fleet))
    return {int(port): users[int(user)] for port, user in pairs}


def test_machine_without_a_private_port_gets_no_rules(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))

    assert not _rules(fleet)
    assert not (fleet.m1.units / "waypost-neighbors.service").exists()


def test_rules_exist_before_a_trial_starts_and_follow_the_versions(fleet: Fleet) -> None:
    fleet.install("r1", API)
    seen = list[dict[int, str]]()
    fleet.after["start api r2 m1"] = lambda: seen.append(_owners(fleet))

    fleet.install("r2", API)

    assert seen == [{20000: "shop-api", 20001: "shop-api"}]
    assert _owners(fleet) == {20001: "shop-api"}


def test_port_is_private_only_once_the_file_enforces_mutual_tls(fleet: Fleet) -> None:
    fleet.install("r1", API.replace("enforced", "optional"))
    assert not _owners(fleet)

    fleet.install("r2", API)
    assert list(_owners(fleet).values()) == ["shop-api"]


def test_proxy_belongs_to_the_user_that_runs_its_program(fleet: Fleet) -> None:
    mail = worker("mail", volumes=["storage"]) + 'workers.mail.upstreams.A = "http://api.waypost"\n'
    report = timer("report") + 'jobs.report.upstreams.A = "http://api.waypost"\n'

    fleet.install("r1", service("api") + mail + report)

    [volume_user] = fleet.m1.values("shop-mail@*.service", "User")
    assert volume_user != "shop-mail"
    assert sorted(_owners(fleet).values()) == sorted([volume_user, "shop-report"])


@pytest.mark.parametrize(
    ("text", "exposed"),
    [
        (API, "api"),
        (worker("mail") + 'workers.mail.upstreams.A = "http://billing.waypost"\n', "billing"),
        (timer("report") + 'jobs.report.upstreams.5003 = "http://billing.waypost"\n', "billing"),
    ],
    ids=["service", "proxy", "fixed port"],
)
def test_without_nftables_only_a_forward_deploy_is_refused(
    fleet: Fleet, text: str, exposed: str
) -> None:
    fleet.registry.enforced = {"api", "billing"}
    text += service("web")
    fleet.install("r1", text)
    fleet.install("r2", text)
    fleet.m1.failing.append("nft")
    running = fleet.running

    with pytest.raises(Rejected, match=f"nftables does not work on m1.* TLS for {exposed}\\."):
        fleet.install("r3", text)
    assert fleet.running == running

    assert fleet.deploy("r2", restart="web")
    assert fleet.deploy("r1")
    assert fleet.deploy("r1", remove=True)


def test_proxy_to_an_open_service_needs_no_nftables(fleet: Fleet) -> None:
    fleet.m1.failing.append("nft")
    mail = worker("mail") + 'workers.mail.upstreams.A = "http://api.waypost"\n'
    fleet.release("r1", service("api") + mail)

    assert fleet.deploy("r1")
