"""Generated histories of deploys and accidents. ``oracle`` and ``shipped_histories`` check them.

Only some histories need a given rule, so each rule names a seed. A change of the generator, or of
the number of a deploy's operations, can change the histories. To find a new seed, run
``python -m tests.unit.apps.deploy.histories --without RULE --seconds 60``, with ``--from`` for one
of ``SHIPPED_RULES``. Without ``--seconds``, that command also prints a seed's situations.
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
SECOND_SUCCESS = "A job with a version has succeeded twice"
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
    (rules.successes_on_disk, 1, SECOND_SUCCESS),
]
"""Each rule, the seed of a history that fails without it, and the beginning of the violation."""
SHIPPED_RULES: list[tuple[rules.Disable, int, str]] = [
    (rules.values_of_failed_deploys, 10, "A variable has gone back"),
    (rules.refusal_of_splits, 15, "A split version was replaced"),
    (rules.successes_on_disk, 2, SECOND_SUCCESS),
    (rules.failed_releases, 3, "A rollback has started a release that has failed"),
    (rules.excuse_for_unchanged_programs, 2, "A rollback to a release with an unhealthy db"),
    (rules.attempts_without_space, 4, "A rollback after the result 'full disk'"),
]
CASES = [(History, *rule) for rule in RULES] + [(ShippedHistory, *rule) for rule in SHIPPED_RULES]

type Kind = type[History | ShippedHistory]

SITUATIONS: dict[tuple[Kind, int], set[str]] = {
    (History, 1): {"reboot after a canceled job that succeeds"},
    (History, 2): {"full disk"},
    (ShippedHistory, 2): {
        "reboot after a canceled job that loses power",
        "reboot after a canceled job that succeeds on a full disk",
        "rollback to a release with an unhealthy db",
    },
    (ShippedHistory, 3): {"rollback past a failed release"},
    (ShippedHistory, 4): {"rollback after the result 'full disk'"},
    (ShippedHistory, 6): {"rollback after the result 'failed check'"},
    (ShippedHistory, 15): {"reboot after a canceled job that succeeds"},
}
"""The rare situations that some histories must reach."""
HISTORIES = list(dict.fromkeys([*((kind, seed) for kind, _, seed, _ in CASES), *SITUATIONS]))


@pytest.mark.parametrize(("kind", "seed"), HISTORIES)
def test_history_passes_the_checks(
    kind: Kind, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = kind(seed, tmp_path, monkeypatch)
    history.run()

    assert history.situations >= SITUATIONS.get((kind, seed), set())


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
