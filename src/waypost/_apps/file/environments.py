"""Turns a file into a separate application, such as staging. This module performs no I/O.

A file describes production. ``--namespace staging`` selects staging, an environment in which every
namespace has a counterpart: no namespace becomes ``staging``, and ``shop`` becomes
``shop-staging``. All names and grants move to the counterparts, so none refers to production.
"""

from msgspec.structs import replace

from waypost._apps.file.files import Configuration, Written
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.programs import FileProgram
from waypost._base.protocol.access.identities import ANY_NAMESPACE, Grants, validate_identity
from waypost._base.protocol.native.applications import source_in
from waypost._base.protocol.native.declarations import NAMED_KINDS, DeclaredService, EntryKey
from waypost.errors import Invalid
from waypost.model import namespace_of, validate_namespace
from waypost.model._names import dotted_name


def in_environment(production: Configuration, environment: str) -> Configuration:
    """Return a file's configuration for an environment, or for production if that is "".

    The identities of people and machines, and the trust rules, belong to production alone.

    Raises:
        Invalid: The file would connect the environment with production.
    """
    if not environment:
        return production

    programs = _moved_programs(production.programs, environment)
    moved_identity_names = _moved_identity_names(production.programs, environment)

    entries = dict[EntryKey, Written]()
    for (kind, name), written in production.entries.items():
        if kind in NAMED_KINDS:
            moved_name = _moved_name(name, environment, written.place)
            entries[kind, moved_name] = _with_moved_witnesses(written, moved_identity_names)

    for name, moved_name in moved_identity_names.items():
        written = production.entries["identities", name]
        grants = validate_identity(moved_name, _moved_grants(written, environment))
        entries["identities", moved_name] = Written(grants, written.place)

    return production._replace(
        source=source_in(production.source, environment),
        entries=entries,
        programs=programs,
        excluded=_moved_programs(production.excluded, environment),
        namespace=_counterpart(production.namespace, environment),
    )


def program_in(program: FileProgram, environment: str) -> FileProgram:
    """Return a program as it runs in an environment, or raise ``Invalid``."""
    if not environment:
        return program

    if environment == program.namespace:
        raise Invalid(
            f"{program.file} already has the namespace {environment}. Omit --namespace, or name "
            "another environment, such as staging."
        )

    namespace = _counterpart(program.namespace, environment)
    moved = replace(program, namespace=namespace, environment=environment)
    moved.require_plain_name()
    return moved


def refuse_production_upstreams(program: LocalProgram) -> None:
    """Raise ``Invalid`` if an address in an environment still names a service of production.

    The program has no grant for that service, so each of its calls would fail.
    """
    for key, address in program.upstreams.items():
        for service in program.upstream_services[key]:
            # A name without a namespace is looked up in the program's own namespace, which is
            # already in the environment. Only a name with a namespace can lead to production.
            if namespace_of(service) and f"{dotted_name(service)}." in address.lower():
                counterpart = _moved_name(service, program.environment, program.place)
                raise program.invalid(
                    f"upstreams.{key}",
                    f"The address leads to {service}, which belongs to production. Let a variable "
                    f"in {program.env_name} replace its host with "
                    f"{dotted_name(counterpart)}.waypost.",
                )


def refuse_ambient(ambient: str, file_namespace: str) -> None:
    """Raise ``Invalid`` if the shell's default namespace leaves the environment in doubt."""
    if ambient not in ("", file_namespace):
        raise Invalid(
            f"The default namespace is {ambient}, but only --namespace selects an environment. "
            "Add --namespace with the environment's name, or '--namespace /' for production."
        )


def _counterpart(namespace: str, environment: str) -> str:
    return validate_namespace(f"{namespace}-{environment}" if namespace else environment)


def _moved_programs(programs: dict[str, FileProgram], environment: str) -> dict[str, FileProgram]:
    moved = dict[str, FileProgram]()
    for name, program in programs.items():
        moved_program = program_in(program, environment)
        moved[_moved_name(name, environment, program.place)] = moved_program
    return moved


def _moved_identity_names(programs: dict[str, FileProgram], environment: str) -> dict[str, str]:
    """Map the name of each program's identity in production to its name in an environment."""
    names = dict[str, str]()
    for program in programs.values():
        moved = program_in(program, environment)
        moved_name, _grants = moved.identity(moved.namespace)
        name, _grants = program.identity(program.namespace)
        names[name] = moved_name
    return names


def _moved_name(name: str, environment: str, place: str) -> str:
    """Return the counterpart of a full name, or of a pattern in a canonical grant."""
    name = name.removeprefix("/")
    namespace = namespace_of(name)

    # The same file also describes production. If a name already covers the environment's services,
    # then production's programs would get access to them.
    is_in_environment = namespace == environment or namespace.endswith(f"-{environment}")
    if is_in_environment or name.startswith(ANY_NAMESPACE):
        raise _shared_grant(place, repr(name), environment)

    plain_name = name.removeprefix(f"{namespace}/")
    return f"{_counterpart(namespace, environment)}/{plain_name}"


def _with_moved_witnesses(written: Written, moved_identity_names: dict[str, str]) -> Written:
    """Replace production's programs with their counterparts in the witnesses of a rollout.

    The witnesses are the identities of the consumers whose reports decide about a canary.
    """
    service = written.entry
    if not isinstance(service, DeclaredService) or service.rollout is None:
        return written

    witnesses = tuple(moved_identity_names.get(name, name) for name in service.rollout.witnesses)
    rollout = replace(service.rollout, witnesses=witnesses)
    return Written(replace(service, rollout=rollout), written.place)


def _moved_grants(written: Written, environment: str) -> Grants:
    grants = written.entry
    assert isinstance(grants, Grants)

    for key in "viewer", "agent", "nomad":  # These grants reach beyond any namespace.
        if getattr(grants, key):
            raise _shared_grant(written.place, f"The grant {key}", environment)
    for pattern in grants.keys + grants.keys_read:
        if pattern.startswith(ANY_NAMESPACE):
            raise _shared_grant(written.place, repr(pattern), environment)

    moved = dict[str, tuple[str, ...]]()
    for key in "register", "resolve", "calls", "operate":
        patterns: tuple[str, ...] = getattr(grants, key)
        moved[key] = tuple(_moved_name(name, environment, written.place) for name in patterns)
    return replace(grants, namespace=_counterpart(grants.namespace, environment), **moved)


def _shared_grant(place: str, subject: str, environment: str) -> Invalid:
    return Invalid(
        f"{place}: {subject} would give production access to {environment}. Name only the "
        f"services of production, and {environment} gets their counterparts."
    )
