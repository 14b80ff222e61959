"""Store the records of the deployed applications, and find the replicas that they describe.

A deploy writes the application's record several times. ``record.deploy`` identifies the deploy, and
``record.serial`` orders its writes.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.holder_certificates import holder_key
from waypost._base.protocol.access.identities import Credential, FormerHolder, Identity
from waypost._base.protocol.access.mutual_tls import BACKDATED_S, LIFETIME_S
from waypost._base.protocol.native.applications import (
    APPLICATIONS_MAX,
    WRITE_INTERVAL_S,
    Departure,
    RecordedProgram,
    is_deployed_version,
    machine_of_instance,
    short_name,
)
from waypost._base.protocol.native.commands import Outcome, PutApplication, Refused
from waypost._base.protocol.native.declarations import NAMED_KINDS, EntryKind
from waypost._base.protocol.versions import V2
from waypost._server.catalog.access.identities import access_changed, without_tokens
from waypost._server.catalog.configuration.due_runs import dues_after_write
from waypost._server.catalog.configuration.runs import split_runs
from waypost._server.catalog.instances.registrations import remove
from waypost._server.catalog.state import Catalog, StoredApplication
from waypost.errors import Rejected
from waypost.model import Health, ServiceName

# The time without a write after which a deploy counts as interrupted. A few writes may fail.
DEPLOY_SILENCE_MS: Final = round(4 * WRITE_INTERVAL_S * 1000)

WHY_DEPARTED: Final = "a deploy has removed the program from its machine"

# How long a holder's certificate can outlive its token, even on a machine whose clock is late.
_FORMER_HOLDER_MS: Final = (LIFETIME_S + BACKDATED_S) * 1000


def is_deploying(stored: StoredApplication, now_ms: int) -> bool:
    """Return True if a deploy has begun, and has neither ended nor been interrupted."""
    # A deploy rewrites the record regularly, so an old record means that it was interrupted.
    # A deploy cannot write while it stops a program, which may take up to ``stop_ms``.
    is_recent = now_ms - stored.written_ms < DEPLOY_SILENCE_MS + stored.record.stop_ms
    return stored.record.is_deploying and is_recent


class _Holder(NamedTuple):
    """A machine that has its own token of a program's identity."""

    name: str
    is_delegated: bool


class Replica(NamedTuple):
    """A process that a deploy has started, as the registry sees it."""

    machine: str
    version: str

    # The health of a service's instance. The running process of a worker or a job is passing.
    health: Health

    is_suspect: bool
    since_ms: int  # The cluster time at which the process got its present health.
    host: str = ""  # The address of a service's instance.


def put_application(catalog: Catalog, command: PutApplication) -> Outcome:
    """Store a record, and clean up after the programs that have left a machine.

    The outcome is 1 if anything other than the record's serial has changed, and 0 otherwise.
    """
    record = command.record
    stored = catalog.applications.get(record.source)
    before = None if stored is None else stored.record

    if before is None:
        if not has_room(catalog):
            return Refused(
                Rejected.code,
                f"The registry already has the records of {APPLICATIONS_MAX} applications. Reuse "
                "the source of an application that you no longer need.",
            )
        if len(catalog.applications) >= APPLICATIONS_MAX:
            del catalog.applications[_oldest_removed(catalog)]
    elif before.deploy == record.deploy:
        if before.serial > record.serial:
            return 0  # A later write of the same deploy has overtaken this one.
    elif before.deploy > command.after:  # ``after`` is the latest deploy that the writer has seen.
        return Refused(
            Rejected.code,
            f"Another deploy of {record.source!r} has begun in the meantime. Run the command "
            "again when it has ended.",
        )

    dues = dues_after_write(record, stored, catalog.now_ms)
    catalog.applications[record.source] = StoredApplication(record, catalog.now_ms, dues)

    departures = [
        departure
        for departure in command.departures
        if not _has_other_owner(catalog, departure, record.source)
    ]
    has_ended_tokens = _end_tokens(catalog, departures)
    has_removed_instances = _remove_instances(catalog, departures)

    is_same_record = before is not None and replace(before, serial=record.serial) == record
    return int(has_ended_tokens or has_removed_instances or not is_same_record)


def has_room(catalog: Catalog) -> bool:
    """Return True if one more record fits, if need be in place of a removed application's."""
    if len(catalog.applications) < APPLICATIONS_MAX:
        return True
    return catalog.version >= V2 and bool(_oldest_removed(catalog))


def _oldest_removed(catalog: Catalog) -> str:
    """Return the source of the removed application whose last deploy is the oldest, or ""."""
    records = [stored.record for stored in catalog.applications.values()]
    removed = [(record.deploy, record.source) for record in records if record.is_removed]
    return min(removed)[1] if removed else ""


def _has_other_owner(catalog: Catalog, departure: Departure, source: str) -> bool:
    """Return True if a program has moved to another application, which now uses its tokens."""
    for kind in NAMED_KINDS:
        owner = catalog.declarations.sources.get((kind, departure.service))
        if owner is not None and owner.name != source:
            return True
    return False


def _end_tokens(catalog: Catalog, departures: Sequence[Departure]) -> bool:
    """End the tokens that machines hold of departed programs. Return True if there were any."""
    holders = dict[str, dict[_Holder, bool]]()
    for departure in departures:
        # A departure names a holder only if the machine has obtained the token with its own
        # identity. Otherwise, an admin has obtained the token under the machine's name.
        is_delegated = bool(departure.holder)
        holder = _Holder(departure.holder or departure.machine, is_delegated)
        holders.setdefault(departure.program, {})[holder] = departure.is_left_out

    has_ended = False
    for name, departed in holders.items():
        has_ended |= _end_tokens_of(catalog, name, departed)

    if has_ended:
        access_changed(catalog)
    return has_ended


def _end_tokens_of(catalog: Catalog, name: str, holders: Mapping[_Holder, bool]) -> bool:
    """End some holders' tokens of one identity. Return True if there were any.

    ``holders`` tells for each whether it is left out, so that its certificates end too.
    """
    before = catalog.identities.by_name.get(name)
    if before is None:
        return False

    def is_ended(token: Credential) -> bool:
        return _Holder(token.holder, token.is_delegated) in holders

    after = without_tokens(before, is_ended)
    if after == before:
        return False

    if catalog.version >= V2:
        after = replace(after, former_holders=_former_holders(before, holders, catalog.now_ms))

    # Keep the identity's ``stamp``, because a new one would invalidate the certificates of the
    # other machines.
    catalog.identities.put(replace(after, generation=catalog.next_serial()))
    return True


def _former_holders(
    before: Identity, departed: Mapping[_Holder, bool], now_ms: int
) -> dict[str, FormerHolder]:
    """Add the departed holders to the former ones, and forget those without a certificate."""
    tokens = [token for token in before.credentials + before.expired if token.holder]
    with_token = set(map(holder_key, tokens))
    former = {
        key: holder
        for key, holder in before.former_holders.items()
        if key in with_token or now_ms < holder.departed_ms + _FORMER_HOLDER_MS
    }

    for token in tokens:
        is_left_out = departed.get(_Holder(token.holder, token.is_delegated))
        if is_left_out is not None:
            key = holder_key(token)
            ended_ms = former[key].ended_ms if key in former else 0
            if is_left_out:
                ended_ms = max(now_ms, ended_ms + 1)
            former[key] = FormerHolder(now_ms, ended_ms)
    return former


def _remove_instances(catalog: Catalog, departures: Sequence[Departure]) -> bool:
    """Remove the instances of the departed programs. Return True if there were any."""
    machines = dict[ServiceName, set[str]]()
    for departure in departures:
        machines.setdefault(departure.service, set()).add(departure.machine)

    count_before = catalog.services.instance_count
    for service, departed in machines.items():
        for record in catalog.records(service):
            if machine_of_instance(record.instance.id, record.instance.version) in departed:
                remove(catalog, catalog.services.by_name[service], record, WHY_DEPARTED)
    return catalog.services.instance_count < count_before


def application_of(
    catalog: Catalog, kind: EntryKind, name: ServiceName
) -> StoredApplication | None:
    """Return the deployed application that has declared a program, if any has."""
    source = catalog.declarations.sources.get((kind, name))
    return catalog.applications.get(source.name) if source else None


def is_paused(catalog: Catalog, kind: EntryKind, name: ServiceName) -> bool:
    """Return True if a deploy has given a declared program no replicas on any machine."""
    stored = application_of(catalog, kind, name)
    if stored is None:
        return False
    programs = stored.record.programs.values()
    return any(program.service == name and program.is_paused for program in programs)


def replicas_of(catalog: Catalog, program: RecordedProgram) -> Iterator[Replica]:
    """Yield a program's registered instances or running processes, on any machine."""
    if program.kind == "service":
        for record in catalog.records(program.service):
            version = record.instance.version
            if machine := machine_of_instance(record.instance.id, version):
                machine = program.current_name(machine)
                host = record.instance.host
                yield Replica(
                    machine, version, record.health, record.suspect, record.since_ms, host
                )
        return

    running, _ = split_runs(catalog, program.service)
    for run in running:
        if is_deployed_version(run.version):
            machine = program.current_name(short_name(run.host))
            yield Replica(machine, run.version, "passing", is_suspect=False, since_ms=run.since_ms)
