"""The functions and files named in the Raft and Multi-Paxos pages exist."""

import importlib
import pkgutil
import re

import pytest

from tests.support.paths import ROOT
from waypost._consensus import core as consensus

CORES = [
    importlib.import_module(f"waypost._consensus.core.{module.name}")
    for module in pkgutil.iter_modules(consensus.__path__)
]


@pytest.mark.parametrize("page", ["raft", "paxos"])
def test_named_functions_and_files_exist(page: str) -> None:
    text = (ROOT / "design" / f"{page}.md").read_text()
    classes = {name: each for core in CORES for name, each in vars(core).items()}
    functions = re.findall(r"`([A-Z]\w+)\.(\w+)`", text)
    files = re.findall(r"`(\w+\.py)`", text)

    assert len(functions) > 10
    for owner, name in functions:
        assert hasattr(classes[owner], name), f"{owner} has no {name}"
    for file in files:
        assert (ROOT / "src/waypost/_consensus/core" / file).exists(), file
