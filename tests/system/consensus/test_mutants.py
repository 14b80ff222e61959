"""Check that each mutant still applies. ``python -m tests.mutants`` does the full, slow run."""

import pytest

from tests.mutants.__main__ import run
from tests.mutants.catalogue import MUTANTS, Mutant
from tests.mutants.patching import mutated
from tests.support.paths import ROOT

SOURCES = ROOT / "src"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_has_one_place_and_is_still_python(mutant: Mutant) -> None:
    path = (SOURCES / mutant.module.replace(".", "/")).with_suffix(".py")

    compile(mutated(path.read_text(), mutant), str(path), "exec")


def test_no_two_mutants_have_one_name() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) > 50


def test_a_named_test_runs_the_changed_code() -> None:
    output = run("a-match-goes-back", "tests/unit/consensus/core/test_progress.py")

    assert output == "tests: tests/unit/consensus/core/test_progress.py"


def test_a_killer_that_never_imports_what_was_changed_proves_nothing() -> None:
    with pytest.raises(
        LookupError, match=r"did not import .* with mutant a-match-goes-back applied"
    ):
        run("a-match-goes-back", "tests/unit/consensus/core/test_quorum.py")
