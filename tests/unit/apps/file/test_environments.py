"""Tests for a file's namespace, and for its names and grants in an environment."""

from pathlib import Path

import pytest

from waypost._apps.file import order
from waypost._apps.file.environments import in_environment
from waypost._apps.file.files import Configuration, read_configuration
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.declarations import DeclaredService
from waypost.errors import Invalid

API = 'services.api.run.command = "a"\n'


def read(folder: Path, text: str, environment: str = "staging") -> Configuration:
    file = folder / "services.toml"
    file.write_text(f'source = "shop"\n{text}')
    return in_environment(read_configuration(file, "", {}), environment)


def test_every_grant_moves_to_the_environment(tmp_path: Path) -> None:
    text = f'namespace = "shop"\n{API}services.api.run.calls = ["db", "/mail", "billing/api"]'

    production = read(tmp_path, text, "").entries["identities", "shop.api"].entry
    staging = read(tmp_path, text).entries["identities", "shop-staging.api"].entry

    assert production == Grants(
        register=("shop/api",), calls=("/mail", "billing/api", "shop/db"), namespace="shop"
    )
    assert staging == Grants(
        register=("shop-staging/api",),
        calls=("billing-staging/api", "shop-staging/db", "staging/mail"),
        namespace="shop-staging",
    )


def test_canary_has_the_witnesses_of_its_environment(tmp_path: Path) -> None:
    text = f'{API}services.api.rollout.witnesses = ["web", "@ci"]\nworkers.web.command = "w"'

    service = read(tmp_path, text).entries["services", "staging/api"].entry

    assert isinstance(service, DeclaredService)
    assert service.rollout is not None
    assert set(service.rollout.witnesses) == {"staging.web", "@ci"}


def test_environment_has_only_the_identities_of_its_programs(tmp_path: Path) -> None:
    staging = read(tmp_path, f'{API}identities.ann.admin = true\nidentities.api.resolve = ["*"]')

    assert staging.source == "shop.staging"
    assert staging.entries.keys() == {("services", "staging/api"), ("identities", "staging.api")}
    assert staging.entries["identities", "staging.api"].entry == Grants(
        register=("staging/api",), resolve=("staging/*",), namespace="staging"
    )


@pytest.mark.parametrize(
    "line",
    [
        'services.api.run.calls = ["staging/db"]',
        'services.api.run.calls = ["billing-staging/api"]',
        'identities.api.calls = ["*/*"]',
        'identities.api.keys = ["*/secret"]',
        "identities.api.viewer = true",
    ],
)
def test_grant_for_both_environments_is_refused(tmp_path: Path, line: str) -> None:
    with pytest.raises(Invalid, match="would give production access to staging"):
        read(tmp_path, API + line)


def test_program_cannot_leave_the_namespace(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match="Use a name without one"):
        read(tmp_path, 'services."/api".run.command = "a"')


def test_namespace_of_the_file_is_no_environment(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match="already has the namespace staging"):
        read(tmp_path, f'namespace = "staging"\n{API}')


def test_callee_starts_first_in_a_namespace(tmp_path: Path) -> None:
    staging = read(tmp_path, f'{API}jobs.migrate = {{ command = "a", calls = ["api"] }}')

    assert order.prerequisites(staging.programs, {})["staging/migrate"] == {"staging/api"}
