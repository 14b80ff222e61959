"""Tests for the grants, the tokens and the secrets of ``waypost deploy``."""

from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import service, timer
from waypost._apps.file.env_file import read_env_file
from waypost._apps.file.saved_variables import read_saved
from waypost.errors import Denied, Rejected


def test_machine_without_a_node_does_not_lead(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))

    with pytest.raises(Rejected, match="m2 has no node"):
        fleet.deploy("r1", "m2 m1")


def test_machine_without_a_node_needs_a_token_file(fleet: Fleet) -> None:
    fleet.release("r1", service("api", "m2") + service("web", "m2"))
    fleet.m2.token_file = None

    with pytest.raises(
        Rejected, match="'waypost allow m2 --deploy api --deploy web --output FILE'"
    ):
        fleet.deploy("r1")


def test_machine_without_programs_needs_no_token_file(fleet: Fleet) -> None:
    fleet.m2.token_file = None

    fleet.install("r1", service("api"))

    assert fleet.registry.requests["whoami"] == ["node"]
    assert "key" not in fleet.m2.files


@pytest.mark.parametrize(("mode", "owner"), [(0o640, 0), (0o601, 0), (0o600, 1000)])
def test_token_file_must_be_private_to_root(fleet: Fleet, mode: int, owner: int) -> None:
    fleet.release("r1", service("api", "m2"))
    fleet.m2.token_file = (mode, owner)

    with pytest.raises(Rejected, match=r"might read /etc/waypost\.token"):
        fleet.deploy("r1")


def test_refused_token_file_is_named(fleet: Fleet) -> None:
    fleet.release("r1", service("api", "m2"))
    fleet.registry.refuses_machines = True

    with pytest.raises(Denied, match=r"refuses /etc/waypost\.token\. The token has ended\."):
        fleet.deploy("r1")


def test_missing_grant_is_named(fleet: Fleet) -> None:
    fleet.release("r1", service("api", "m2") + service("ads", "m2"))

    with pytest.raises(Denied, match=r"not run ads\..*allow machine-m2 --add --deploy ads'"):
        fleet.deploy("r1")


def test_each_machine_obtains_its_own_tokens(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))

    assert fleet.registry.requests["obtain"] == [
        ("node", "api", "m1"),
        ("@/etc/waypost.token", "api", "m2"),
    ]
    assert "renew" not in fleet.registry.requests
    assert (fleet.m2.private / "api.token").read_text() == "WAYPOST=token2@a1\n"


def test_valid_token_gets_new_addresses_without_a_restart(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.registry.address = "a2"

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]
    assert fleet.registry.requests["renew"] == [("node", "api", "token1@a1")]
    assert (fleet.m1.private / "api.token").read_text() == "WAYPOST=token1@a2\n"


def test_new_token_restarts_a_service_but_no_timer(fleet: Fleet) -> None:
    fleet.install("r1", service("api") + timer("report"))
    fleet.registry.tokens.clear()

    assert fleet.deploy("r1")

    assert fleet.events == ["stop api r1 m1", "start api r1 m1", "apply"]


def test_each_program_has_its_own_user(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))

    assert fleet.m1.users == {"shop-api": ("api of shop", "/var/cache/shop-api")}
    assert fleet.m2.users == {}


def test_private_files_have_narrow_permissions(fleet: Fleet) -> None:
    folder = fleet.release("r1", service("api"), env="A=1")
    (folder / ".env").chmod(0o655)

    assert fleet.deploy("r1")

    (manifest,) = fleet.m1.private.glob("manifests/*")
    assert fleet.m1.permissions == {
        "format": (0o600, None),
        "waypost.conf": (0o644, None),  # For needrestart.
        "api.owner": (0o600, None),
        "key": (0o600, None),
        "api.token": (0o600, None),
        "record.json": (0o600, None),
        manifest.name: (0o600, None),
        "api@r1.json": (0o644, None),
        "api@r1.toml": (0o640, "shop-api"),
        "api@r1.env": (0o640, "shop-api"),
        "api@r1.grammar": (0o600, None),
        "shop-api@r1-1.service": (0o644, None),
        "shop-api.target": (0o644, None),
    }
    assert _mode_of(fleet.m1.private) == 0o700
    assert _mode_of(fleet.m1.private.parent) == 0o700
    assert _mode_of(fleet.m1.lock_file.parent) == 0o700
    assert _mode_of(folder / ".env") == 0o600


def test_secrets_reach_only_their_program(fleet: Fleet) -> None:
    text = service("api", "m2", **{"env.A": "$A"}) + service("web", "m2")
    folder = fleet.release("r1", text, env="A=\"hunter2 'a' \\\\ \\${b}\\n#\\\\\"\nOTHER=1")
    secret = read_env_file(folder / ".env", {})["A"]
    assert secret.startswith("hunter2")

    assert fleet.deploy("r1")

    saved = {path.name[:3]: read_saved(path, {}) for path in fleet.m2.private.glob("*.env")}
    assert saved == {"api": {"A": secret}, "web": {}}
    assert "hunter2" not in "".join(fleet.m2.loaded.values())
    assert "key" not in fleet.m2.files


def _mode_of(path: Path) -> int:
    return path.stat().st_mode & 0o777
