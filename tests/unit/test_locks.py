"""Check that the lock files cover the declared dependencies."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT


def _requirements(path: str) -> list[str]:
    return [line for line in (ROOT / path).read_text().splitlines() if line[:1].isalpha()]


def test_lock_has_an_allowed_version_of_every_dependency() -> None:
    config = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = [
        config["project"]["dependencies"],
        *config["project"]["optional-dependencies"].values(),
        *config["dependency-groups"].values(),
        _requirements("examples/shop/requirements.txt"),
    ]
    declared = [text for group in groups for text in group if isinstance(text, str)]
    pins = [line.partition(" ;")[0].split("==") for line in _requirements("requirements/dev.txt")]

    def is_locked(text: str) -> bool:
        wanted = Requirement(text.partition(" #")[0])
        return wanted.name == "waypost" or any(
            name == canonicalize_name(wanted.name) and version in wanted.specifier
            for name, version in pins
        )

    assert [text for text in declared if not is_locked(text)] == [], "Run 'make lock'."
