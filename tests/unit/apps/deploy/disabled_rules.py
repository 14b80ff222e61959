"""Ways to disable one rule of the deploy each, so that a test can show that a history needs it."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from waypost._apps.deploy.on_machine.accepted_programs import AcceptedPrograms
from waypost._apps.deploy.on_machine.installation import Installation
from waypost._apps.deploy.planning import (
    plan,
    preparation,
    recognition,
    record,
    record_writer,
    splits,
)
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.procedures import Releaser
from waypost._apps.deploy.planning.schedule import Schedule
from waypost._apps.deploy.planning.step import Step
from waypost._apps.deploy.shipping.receiver import Receiver, Unfinished
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.successes import Successes
from waypost._base.protocol.native import applications, standing
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    Confirmation,
    Supersession,
    supersession_of,
)
from waypost._client.lifecycle.claim import Claim
from waypost._client.link import remembered_members

Disable = Callable[[pytest.MonkeyPatch], None]


# The record


def supersession(patch: pytest.MonkeyPatch) -> None:
    # The deploy must not wait for a stop either, or it would fail before any harm is done.
    patch.setattr(applications, "supersession_of", lambda *_: None)
    patch.setattr(Releaser, "await_absent_machines", lambda *_: iter(()))


def deploy_numbers(patch: pytest.MonkeyPatch) -> None:
    def without_numbers(stored: ApplicationRecord, own: Confirmation) -> Supersession | None:
        # A running deploy is spared, so that it takes a stale node or a restore to do harm.
        return supersession_of(stored, own if stored.is_deploying else replace(own, deploy=0))

    patch.setattr(applications, "supersession_of", without_numbers)


def job_successes(patch: pytest.MonkeyPatch) -> None:
    for module in plan, record_writer:
        patch.setattr(module, "with_success", lambda stored, *_: stored)


def forgotten_runs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(record_writer, "with_round", lambda stored, *_: stored)


def record_copies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MachineState, "record_copy", lambda _: None)


# Restores


def merge_at_restore(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(record, "restored_records", lambda *_: [])


def record_ids(patch: pytest.MonkeyPatch) -> None:
    def without_ids(stored: ApplicationRecord, own: Confirmation) -> Supersession | None:
        return supersession_of(replace(stored, id=""), own)

    patch.setattr(applications, "supersession_of", without_ids)


def lasting_record_id(patch: pytest.MonkeyPatch) -> None:
    def with_stored_id(fleet: Fleet, stored: ApplicationRecord) -> ApplicationRecord:
        newest = record.newest_record(fleet, stored)
        return replace(newest, id=stored.id or f"{fleet.lead_survey.time_ms:x}")

    patch.setattr(preparation, "newest_record", with_stored_id)


def restart_for_token(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AcceptedPrograms, "restart_for_token", lambda *_: False)


# Machines and nodes


def renames(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recognition, "_own", lambda *_: [])


def lasting_instance_ids(patch: pytest.MonkeyPatch) -> None:
    def has_other_name(step: Step) -> bool:
        return any(accepted.machine != machine for machine, accepted in step.old.items())

    patch.setattr(plan, "_has_lost_its_name", has_other_name)


def refusal_on_a_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(standing, "is_copy", lambda *_: False)


def own_units_for_a_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Installation, "_disown", lambda _: None)


def claims(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Claim, "may_register", lambda *_: True)


def remembered_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(remembered_members, "remember_members", lambda *_: None)


# The steps of a deploy


def confirmed_trials(patch: pytest.MonkeyPatch) -> None:
    def prepare_trial(self: Installation, name: str, version: str, job_key: str) -> None:
        self._add_trial(name, version, job_key)

    patch.setattr(Installation, "prepare_trial", prepare_trial)


def recorded_trials(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(record_writer.RecordWriter, "announce_trials", lambda *_: None)


def consent_for_volumes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Installation, "unused_volumes", lambda _: ())


def order_of_services(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Schedule, "_must_follow", lambda _, step, earlier: earlier.name != "api")


def refusal_of_splits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(splits, "refuse_replacements", lambda *_: None)


def successes_on_disk(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Successes, "expect", lambda *_: None)


# The target of a rollback


def failed_releases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ApplicationRecord, "failed_folders", ())


def excuse_for_unchanged_programs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Releaser, "unhealthy_unchanged", lambda _: set[str]())


def attempts_without_space(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Receiver, "note_attempt", lambda self: self.mark_unfinished(Unfinished()))


# Variables


def values_of_failed_deploys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Receiver, "_running_values", lambda *_: ({}, []))
