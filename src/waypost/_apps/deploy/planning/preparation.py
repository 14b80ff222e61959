"""Makes the plan of a deploy, and all checks that precede its first change."""

from collections.abc import Sequence

from waypost._apps.deploy.on_machine.machine import Machine
from waypost._apps.deploy.planning import adoption, lost_machines, safeguards, splits, versioning
from waypost._apps.deploy.planning.call_checks import failing_pinned_versions
from waypost._apps.deploy.planning.context import Clock, DeployContext
from waypost._apps.deploy.planning.fleet import Fleet, survey_fleet
from waypost._apps.deploy.planning.options import DeployOptions
from waypost._apps.deploy.planning.plan import Plan, make_plan
from waypost._apps.deploy.planning.recognition import recognize
from waypost._apps.deploy.planning.record import is_retry, newest_record
from waypost._apps.deploy.planning.record_writer import RecordWriter
from waypost._apps.deploy.planning.reporting import ProgressLines, Reporter
from waypost._base.protocol.native.applications import ApplicationRecord, ApplicationState


def prepare_deploy(
    machines: Sequence[Machine],
    folder: str,
    reporter: Reporter,
    options: DeployOptions,
    clock: Clock = Clock(),  # noqa: B008  (it is immutable)
) -> DeployContext:
    """Lock the machines, and return a checked plan with all that ``Deploy`` needs for it.

    Nothing else is changed. A refusal raises ``Invalid`` or ``Rejected``.
    """
    fleet, record, state = _survey(machines, folder, reporter, options)

    plan = _make_checked_plan(fleet, record, options)
    differences = _check_registry(fleet, plan, options)
    stopping = safeguards.check_absent_machines(
        fleet, plan.record, options.without, reporter, clock
    )

    # In a retry, this very release may be the cause of the earlier failures.
    is_suspect = options.shipping is not None and is_retry(record, folder)
    failing_before = set(() if is_suspect else failing_pinned_versions(fleet, plan))

    split_services = set(fleet.lead.splits())
    if not (_goes_back(plan, options) or options.skips_canaries):
        splits.refuse_replacements(plan, split_services)

    _announce(fleet, plan, state, reporter, options)
    return DeployContext(
        options=options,
        fleet=fleet,
        plan=plan,
        writer=RecordWriter(options, fleet, plan, state, stopping, clock.now),
        reporter=reporter,
        progress=ProgressLines(reporter, clock.now),
        clock=clock,
        differences=differences,
        failing_before=failing_before,
        split_services=split_services,
    )


def _survey(
    machines: Sequence[Machine], folder: str, reporter: Reporter, options: DeployOptions
) -> tuple[Fleet, ApplicationRecord, ApplicationState]:
    """Return the machines, the record as their files complete it, and what the registry has."""
    # A dry run takes no locks, and a shipment has them already.
    holder = None if options.is_dry or options.shipping else options.holder
    fleet = survey_fleet(
        machines, folder, holder, options.environment, is_removal=options.intent == "removal"
    )

    state = fleet.lead.read_record()
    safeguards.check_cluster_version(state)
    safeguards.check_room(state)
    stored = state.record or ApplicationRecord(source=fleet.lead_survey.source)
    record = newest_record(fleet, stored)

    if placements := lost_machines.placements(fleet, record, options.without):
        fleet = survey_fleet(machines, folder, None, options.environment, placements=placements)
    fleet, record, notes = recognize(fleet, record, state)
    fleet = versioning.with_common_key(fleet, record)
    record = adoption.adopted(record, fleet, options.without)

    for note in notes:  # They may explain a refusal.
        reporter.note(note)
    return fleet, record, state


def _goes_back(plan: Plan, options: DeployOptions) -> bool:
    """Return True for a rollback, and for a release of an earlier folder."""
    return plan.attempt.is_earlier or options.intent == "rollback"


def _make_checked_plan(fleet: Fleet, record: ApplicationRecord, options: DeployOptions) -> Plan:
    """Return the plan, or raise an error if a safeguard forbids it."""
    if options.intent == "removal":
        safeguards.check_removal(fleet, record)
    elif not (options.is_same_application or options.shipping):
        safeguards.check_location(record, fleet.lead_survey.folder)
    if options.intent == "restart":
        safeguards.check_restart(fleet, record, options.restarted)

    plan = make_plan(fleet, record, options)

    if not _goes_back(plan, options):
        has_new_files = plan.attempt.is_changed or fleet.lead_survey.folder != record.current
        has_new_variables = options.shipping and options.shipping.variables != record.variables
        if has_new_files or has_new_variables:
            safeguards.check_new_release(fleet)
        # After a removal, a restart starts everything.
        if options.intent != "restart" or not record.current:
            safeguards.check_firewalls(fleet)
        if options.shipping is None or has_new_variables:
            safeguards.check_skipped_jobs(fleet, plan)

    # No other application may still call a service that this deploy removes.
    removed = safeguards.removed_services(plan)
    if removed and not options.anyway:
        safeguards.check_callers(fleet.lead.foreign_callers(removed))
    return plan


def _check_registry(fleet: Fleet, plan: Plan, options: DeployOptions) -> list[str]:
    """Raise the registry's objections, or return the lines that describe its changes."""
    rejected = dict[str, list[str]]()  # The new versions that were rejected before, by service.
    without_mtls = list[str]()

    for step in plan.steps:
        if step.kind != "service" or not step.batches:
            continue  # The step starts no new version of a service.

        new_versions = {step.versions[name] for name in step.changing}
        seen_rejections = plan.record.rejections.get(step.name, ())
        rejected[step.name] = sorted(new_versions.intersection(seen_rejections))

        surveys = [fleet.surveys[name] for name in step.changing]
        if not all(survey.local[step.name].has_mtls for survey in surveys):
            without_mtls.append(step.name)

    if options.skips_canaries:
        rejected = {}  # The user wants to try these versions again.
    return fleet.lead.check_registry(rejected, without_mtls)


def _announce(
    fleet: Fleet, plan: Plan, state: ApplicationState, reporter: Reporter, options: DeployOptions
) -> None:
    """Show what is unusual about this deploy."""
    survey = fleet.lead_survey
    if options.environment:
        reporter.note(f"This is {survey.source}, in the namespace {survey.namespace}.")

    for warning in plan.warnings:
        reporter.warning(warning)

    stored = state.record or ApplicationRecord(source=survey.source)
    if stored.id not in ("", plan.record.id):
        reporter.note("The registry has another cluster's record, which is replaced.")
    elif plan.record.deploy > stored.deploy:
        reporter.note("The registry's record is out of date, so a machine's copy replaces it.")

    if plan.attempt.is_earlier:
        reporter.note("This is an earlier release, so the callers switch first, without a canary.")
