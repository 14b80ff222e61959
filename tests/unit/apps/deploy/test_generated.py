"""Generated histories of deploys and accidents. ``oracle`` and ``shipped_histories`` check them.

Only some histories need a given rule, so each rule names a seed. A change of the generator, or of
the number of a deploy's operations, can change the histories. To find a new seed, run
``python -m tests.unit.apps.deploy.histories --without RULE --seconds 60``, with ``--from`` for one
of ``SHIPPED_RULES``.
"""

import sys
from pathlib import Path

import pytest

from tests.unit.apps.deploy import disabled_rules as rules
from tests.unit.apps.deploy.histories import History
from tests.unit.apps.deploy.outcomes import Violation
from tests.unit.apps.deploy.shipped_histories import ShippedHistory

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
    (rules.forgotten_runs, 1, "A job has not run"),
    (rules.record_copies, 16, REPEATED_JOB),
    (rules.merge_at_restore, 67, STRAY_DATA),
    (rules.record_ids, 24, WRONG_STOP),
    (rules.lasting_record_id, 2960, STRAY_DATA),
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
SHIPPED_RULES: list[tuple[rules.Disable, int, str]] = [
    (rules.values_of_failed_deploys, 18, "A variable has gone back"),
    (rules.refusal_of_splits, 3404, "A split version was replaced"),
]
CASES = [(History, *rule) for rule in RULES] + [(ShippedHistory, *rule) for rule in SHIPPED_RULES]
HISTORIES = list(dict.fromkeys((kind, seed) for kind, _, seed, _ in CASES))

type Kind = type[History | ShippedHistory]


@pytest.mark.parametrize(("kind", "seed"), HISTORIES)
def test_history_passes_the_checks(
    kind: Kind, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind(seed, tmp_path, monkeypatch).run()


@pytest.mark.parametrize(("kind", "disable", "seed", "violation"), CASES)
def test_history_fails_without_a_rule(
    kind: Kind,
    disable: rules.Disable,
    seed: int,
    violation: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disable(monkeypatch)

    with pytest.raises(Violation, match=f"^{violation}"):
        kind(seed, tmp_path, monkeypatch).run()
