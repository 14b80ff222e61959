"""A folder in an unexpected place, and a registry without room."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import job
from waypost._base.protocol.versions import V1, V2
from waypost.errors import Rejected


@pytest.mark.parametrize(
    ("earlier", "folder", "is_allowed"),
    [
        (["shop/r1"], "shop/r2", True),
        (["shop/r1"], "blog/r1", False),
        (["shop/r1"], "shop2/r1", False),
        (["shop/r1", "shop/r2"], "blog/r1", False),
        (["shop/1/app"], "shop/2/app", False),
        (["shop/1/app", "shop/2/app"], "shop/3/app", True),
        (["shop/1/app", "shop/2/app", "shop/1/app"], "shop/3/app", True),
        (["shop/1/app", "shop/2/app"], "blog/1/app", False),
        (["old/r1", "shop/r2", "shop/r3"], "old/r1", True),
        (["old/r1", "shop/r2", "shop/r3"], "old/r4", False),
    ],
)
def test_folder_must_be_among_the_releases(
    fleet: Fleet, earlier: list[str], folder: str, is_allowed: bool
) -> None:
    for name in *earlier, folder:
        fleet.release(name, job("migrate"))
    for name in earlier:
        assert fleet.deploy(name, "m1", same_application=True)

    if not is_allowed:
        with pytest.raises(Rejected, match=f"{folder} would replace .*{earlier[-1]} .*--same-app"):
            fleet.deploy(folder, "m1", anyway=True)
        assert not fleet.m1.operations
    assert fleet.deploy(folder, "m1", same_application=not is_allowed)


def test_dry_run_fails_if_the_registry_is_full(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate"))
    fleet.registry.is_full = True

    with pytest.raises(Rejected, match=r"256 applications.*'waypost deploy --remove'"):
        fleet.deploy("r1", is_dry=True)


def test_deploy_works_at_cluster_version_2(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate"))
    fleet.registry.version = V2

    fleet.deploy("r1")

    assert fleet.m1.operations
    assert fleet.registry.record is not None


def test_cluster_version_1_is_refused_before_any_change(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate"))
    fleet.registry.version = V1

    with pytest.raises(Rejected, match="run 'waypost cluster upgrade'"):
        fleet.deploy("r1")

    assert not fleet.m1.operations
    assert fleet.registry.record is None
