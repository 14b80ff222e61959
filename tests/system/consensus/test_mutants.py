"""Check that each mutant still applies. ``python -m tests.mutants`` does the full, slow run."""

import pytest

from tests.mutants.__main__ import run
from tests.mutants.catalogue import MUTANTS, Mutant
from tests.mutants.patching import mutated
from tests.support.paths import ROOT

SOURCES = ROOT / "src"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_applies_once_and_compiles(mutant: Mutant) -> None:
    path = (SOURCES / mutant.module.replace(".", "/")).with_suffix(".py")

    compile(mutated(path.read_text(), mutant), str(path), "exec")


def test_mutant_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) > 50


def test_test_killer_runs_the_mutated_code() -> None:
    output = run("match-index-decreases", "tests/unit/consensus/core/test_progress.py")

    assert output == "tests: tests/unit/consensus/core/test_progress.py"


def test_killer_that_skips_the_mutated_module_is_rejected() -> None:
    with pytest.raises(LookupError, match=r"did not import .* with mutant wal-skips-fsync applied"):
        run("wal-skips-fsync", "tests/unit/consensus/core/test_quorum.py")
