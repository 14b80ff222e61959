"""Check that installing Waypost with any extra cannot damage another package.

pip lets a distribution overwrite the files of another one, and deletes them on uninstalling it.
"""

import tomllib
from collections import defaultdict
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

NAMESPACES = ("azure", "google", "opentelemetry", "zope")
"""Namespace packages, whose other portions can become invisible if one has an ``__init__.py``."""


def installed_by_extras() -> set[str]:
    """Return the distributions that Waypost and all its extras require, directly or not."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = project["dependencies"], *project["optional-dependencies"].values()
    pending = [(text, "") for group in groups for text in group]
    seen = set[tuple[str, str]]()
    for text, parent_extra in pending:
        requirement = Requirement(text)
        name, marker = canonicalize_name(requirement.name), requirement.marker
        if name != "waypost" and (marker is None or marker.evaluate({"extra": parent_extra})):
            for extra in ("", *requirement.extras):
                if (name, extra) not in seen:
                    seen.add((name, extra))
                    pending += [(each, extra) for each in metadata.requires(name) or ()]
    return {name for name, _ in seen}


def test_no_extra_installs_the_files_of_another_package() -> None:
    ours, owners = installed_by_extras(), defaultdict[str, set[str]](set)
    for distribution in metadata.distributions():
        name = canonicalize_name(distribution.name)
        for line in (distribution.read_text("RECORD") or "").splitlines():
            owners[line.partition(",")[0]].add(name)
    for namespace in NAMESPACES:
        owners[f"{namespace}/__init__.py"].add(f"the namespace {namespace}")

    shared = {tuple(sorted(names)) for names in owners.values() if len(names) > 1 and names & ours}

    assert shared == set()
