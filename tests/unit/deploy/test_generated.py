"""Generated histories of deploys and accidents. See ``oracle`` for the checks.

Only some histories need a given rule, so each rule names a seed. A change of the generator, or of
the number of a deploy's operations, can change the histories. To find a new seed, run
``python -m tests.unit.deploy.histories --without RULE --seconds 60``.
"""

import sys
from pathlib import Path

import pytest

from tests.unit.deploy import disabled_rules as rules
from tests.unit.deploy.histories import History
from tests.unit.deploy.oracle import Violation

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="The machines run Linux."),
]

STRAY_DATA = "db takes calls"
WRONG_STOP = "An accepted program was stopped"
REPEATED_JOB = "A job has run again"
FAILED_DEPLOY = "A deploy has failed without a cause"

RULES: list[tuple[rules.Disable, int, str]] = [
    (rules.supersession, 0, STRAY_DATA),
    (rules.deploy_numbers, 19, WRONG_STOP),
    (rules.job_successes, 1, REPEATED_JOB),
    (rules.record_copies, 16, REPEATED_JOB),
    (rules.merge_at_restore, 67, STRAY_DATA),
    (rules.record_ids, 10, WRONG_STOP),
    (rules.lasting_record_id, 321, STRAY_DATA),
    (rules.restart_for_token, 32, "A placed program has no valid token"),
    (rules.renames, 2, FAILED_DEPLOY),
    (rules.lasting_instance_ids, 43, "A rename has caused"),
    (rules.refusal_on_a_copy, 32, STRAY_DATA),
    (rules.own_units_for_a_copy, 0, FAILED_DEPLOY),
    (rules.claims, 21, STRAY_DATA),
    (rules.remembered_nodes, 13, "A placed program knows no node"),
    (rules.confirmed_trials, 45, FAILED_DEPLOY),
    (rules.recorded_trials, 102, "A stopped program has kept its token"),
    (rules.consent_for_volumes, 19, "A volume has lost its files"),
    (rules.order_of_services, 36, "A new caller has met"),
]
"""Each rule, the seed of a history that fails without it, and the beginning of the violation."""


@pytest.mark.parametrize("seed", sorted({seed for _, seed, _ in RULES}))
def test_history_passes_the_checks(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    History(seed, tmp_path, monkeypatch).run()


@pytest.mark.parametrize(("disable", "seed", "violation"), RULES)
def test_history_fails_without_a_rule(
    disable: rules.Disable,
    seed: int,
    violation: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disable(monkeypatch)

    with pytest.raises(Violation, match=f"^{violation}"):
        History(seed, tmp_path, monkeypatch).run()
