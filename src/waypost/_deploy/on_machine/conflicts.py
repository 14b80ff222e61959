"""Checks that the programs of a release would take no name or port that is not their own.

Each program runs as a system user that a deploy creates for it. A ``Mark`` is the line in a unit
file that names the unit's application, program and ports. This module changes nothing.
"""

from waypost._application import program_checks
from waypost._application.schedules import INVALID_SCHEDULE
from waypost._deploy import systemd_host as host
from waypost._deploy import units
from waypost._deploy.messages import namespace_change
from waypost._deploy.on_machine.survey import ReleaseFolder
from waypost._deploy.on_machine.unit_files import UnitFiles
from waypost._deploy.state import STATE_NAME
from waypost._deploy.systemctl import states_of


def check_programs(release: ReleaseFolder, files: UnitFiles) -> None:
    """Raise an error if a program's namespace, user, port or schedule cannot be used here."""
    for mark in files.marks().values():
        if mark.namespace != release.namespace:
            raise namespace_change(release.source, mark.namespace, release.namespace)

    own_ports = set[int]()
    for mark in files.marks().values():
        own_ports.update(mark.ports)

    accepted = files.accepted()
    for name, program in release.programs.items():
        if not has_user(release.source, name):
            _require_unused_account(release, files, name)

        # In format 1, a service could listen on a port that neither its table nor its unit named.
        may_hold_port = name in accepted and not accepted[name].build
        for key, port in program_checks.fixed_ports(program):
            if port not in own_ports and not (key == "port" and may_hold_port):
                _require_free_port(release, files, name, key, port)

        if program.times and not _is_calendar_event(program.times):
            raise program.invalid("schedule", INVALID_SCHEDULE)


def user_comment(source: str, name: str) -> str:
    """Return the comment by which a deploy recognizes a user that it created for a program."""
    return f"{name} of {source}"


def has_user(source: str, name: str) -> bool:
    """Return True if a deploy has created a program's user on this machine."""
    return host.comment_of(units.account_of(source, name)) == user_comment(source, name)


def _require_free_port(
    release: ReleaseFolder, files: UnitFiles, name: str, key: str, port: int
) -> None:
    """Raise an error if the port that a program's setting ``key`` names is in use."""
    program = release.programs[name]
    owner = next((mark for _, mark in files.all_marks() if port in mark.ports), None)
    if owner is not None and program_checks.is_in_use(port):
        # The port of an upstream is a key, which cannot be a variable.
        keys = [own for own, _ in program_checks.fixed_ports(program)]
        fix = f"Give {name} other machines or another port. A variable lets either differ"
        if any(own.startswith("upstreams.") for own in keys):
            fix = f"Give {name} other machines. A variable lets them differ"
        raise program.invalid(
            key,
            f"The port {port} belongs to {owner.program} of the application {owner.source}. "
            f"{fix} between environments.",
        )

    program_checks.require_free(program, key, port)


def _require_unused_account(release: ReleaseFolder, files: UnitFiles, name: str) -> None:
    """Raise an error if the name for a program's new user already has another purpose."""
    program = release.programs[name]
    account = files.account(name)
    target = files.target(name)

    is_taken = (
        host.comment_of(account) is not None
        or account in (STATE_NAME, units.VOLUMES_NAME)
        or files.exists(units.cache_folder(account))
        or states_of([target])[target].exists
    )
    if is_taken:
        problem = f"A user, a folder or a unit named {account} has another purpose."
        raise program.invalid("", f"{problem} Rename the program or the source.")


def _is_calendar_event(schedule: str) -> bool:
    return host.run("systemd-analyze", "calendar", "--", schedule, check=False).returncode == 0
