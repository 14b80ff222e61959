"""``waypost cluster``: the members, and how they are changed while the registry is running.

Every change prints the members as they are after it, and is over when it prints.
"""

import sys
from typing import Any, Final

import click
import msgspec

from waypost._cli import exits, output
from waypost._cli.allow import connection_string_for
from waypost._cli.client_calls import run
from waypost._cli.options import Word, is_given, json_option, server_option
from waypost._cli.recover import recover
from waypost._cli.terminal import echo, warn
from waypost._client.admin import request_access, request_cluster
from waypost._protocol.identities import sha256_of
from waypost._protocol.member_names import validate_member_name
from waypost._protocol.wire import (
    AccessRequest,
    ClusterOperation,
    ClusterRequest,
    ClusterState,
    MemberView,
)
from waypost._server.pki.cluster_secret import (
    generate_cluster_secret,
    generate_invite,
    read_cluster_secret,
)

_STYLES: Final = {
    "leader": "green",
    "member": "green",
    "follower": "cyan",
    "learner": "blue",
    "away": "red",
}


@click.group(short_help="Show the members, and change them.")
def cluster() -> None:
    """Show the members of a registry, and change them or their engine while it runs.

    Any node may be asked: it tells the leader.  A node that is to be added is started first, with
    'waypost serve --join'; it becomes a member by itself, unless it was started with --learner.
    """


cluster.add_command(recover)


@cluster.command("secret")
def secret() -> None:
    """Draw a secret for a new cluster: put it into a file on each machine.

    \b
        waypost cluster secret > waypost.secret
        waypost serve --secret-file waypost.secret --name a --cluster a=…,b=…,c=…

    Whoever has it can add a node, and so read and change everything.
    """
    output.print_line(generate_cluster_secret())


@cluster.command("invite")
@click.argument("name", required=False, default="")
@server_option
@json_option
def invite(name: str, server: str) -> int | None:
    """Let one machine join within an hour: print what it needs after 'serve --join'.

    With NAME, only a node of that name can use it.  Until it is spent, an invite is worth as much
    as the token of an admin.
    """
    if name:
        validate_member_name(name)

    async def send_request() -> None:
        invite = generate_invite()
        state = await request_access(
            server, AccessRequest("invite", name, sha256=sha256_of(invite))
        )
        connection_string = connection_string_for(invite, server, state)
        if output.is_json_chosen():
            output.print_json({"invite": connection_string})
        elif output.is_for_people():
            echo(
                f"waypost serve --name {name or 'NAME'} --data-dir /var/lib/waypost "
                f"--host ITS_ADDRESS --join '{connection_string}'"
            )
        else:
            echo(connection_string)

    return run(send_request(), "make an invite", server)


@cluster.command("rotate")
@click.option(
    "--to",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="The new secret, from 'waypost cluster secret'.  [default: a node draws it]",
)
@click.option("--without", multiple=True, metavar="NAME", help="Shut this member out for good.")
@click.option(
    "--with",
    "learners",
    multiple=True,
    metavar="NAME",
    help="Give it to this learner, too; all others are shut out.",
)
@click.option("--finish", is_flag=True, help="End what has only the previous fingerprint.")
@server_option
@json_option
def rotate(
    to: str | None, without: tuple[str, ...], learners: tuple[str, ...], finish: bool, server: str
) -> int | None:
    """Give the cluster another secret, so that the old one makes nobody a node or an admin.

    Clients go on with the old fingerprint and certificate until a second call with --finish.
    """
    if finish and (to or without or learners):
        raise click.UsageError("--finish is a step of its own: rotate first")
    if is_given("secret_file") and not (to or finish):
        raise click.UsageError("that secret is about to end, so name the next one with --to FILE")
    secret = read_cluster_secret(to).text if to else ""
    request = AccessRequest(
        "finish-rotation" if finish else "rotate-secret",
        secret=secret,
        without=without,
        learners=learners,
    )

    async def send_request() -> None:
        if not finish and sys.stdin.isatty():
            for each in (await request_cluster(server, ClusterRequest("status"))).members:
                stays = each.name not in without if each.votes else each.name in learners
                warn(f"{each.name} at {each.address} {'gets it' if stays else 'is shut out'}")
            click.confirm("Hand out a new secret?", abort=True, err=True)
        state = await request_access(server, request)
        if not output.is_for_people():
            output.print_json({"fingerprint": state.fingerprint, "sent_to": state.sent_to})
        elif finish:
            echo(f"Only lines that end in #{state.fingerprint} work now.")
        else:
            echo(
                f"The new secret is at {', '.join(['this node', *state.sent_to])}, in "
                "keys/cluster-secret: back it up.",
                f"Let the lines of all clients end in #{state.fingerprint}, hand out 'waypost ca' "
                "anew, and then run 'waypost cluster rotate --finish'.",
            )

    return run(send_request(), "rotate the secret", server)


@cluster.command("status")
@server_option
@json_option
def status(server: str) -> int | None:
    """Show the members, who leads, and how far each holds the log.

    \b
    Exit codes: 0 the node that was asked takes writes, 5 it does not, and says why.
    """
    return _run_operation(server, "ask for the members", "status")


@cluster.command("add")
@click.argument("name")
@server_option
@json_option
def add(name: str, server: str) -> int | None:
    """Let a learner vote."""
    return _run_operation(server, f"add {name}", "add", name=name)


@cluster.command("remove")
@click.argument("name")
@server_option
@json_option
def remove(name: str, server: str) -> int | None:
    """Take a member out; if it led, another one leads."""
    return _run_operation(server, f"remove {name}", "remove", name=name)


@cluster.command("replace")
@click.argument("name")
@click.argument("other")
@server_option
@json_option
def replace(name: str, other: str, server: str) -> int | None:
    """Put a learner in the place of a member, in one step."""
    return _run_operation(server, f"replace {name} by {other}", "replace", name=name, other=other)


@cluster.command("transfer")
@click.argument("name", required=False, default="")
@server_option
@json_option
def transfer(name: str, server: str) -> int | None:
    """Let another member lead: NAME, or the one that holds most of the log."""
    return _run_operation(server, "transfer leadership", "transfer", name=name)


@cluster.command("switch")
@click.option("--engine", required=True, type=Word(["raft", "paxos", "etcd"]))
@click.option(
    "--etcd", "endpoints", metavar="URL[,URL]", help="With 'etcd': where that is, http://host:port."
)
@click.option(
    "--etcd-prefix",
    "prefix",
    default="/waypost",
    show_default=True,
    help="The prefix of all its keys.",
)
@click.option("--anyway", is_flag=True, help="Take an etcd even if strangers can write to it.")
@server_option
@json_option
def switch(
    engine: str, endpoints: str | None, prefix: str, anyway: bool, server: str
) -> int | None:
    """Let the members agree by another protocol from here on.

    With 'etcd' the log goes on in an etcd that you run.  Every member tries it first, with the
    credentials that it was started with; they stay members, and the way back is the same command.
    """
    if (engine == "etcd") != bool(endpoints):
        raise click.UsageError("--engine etcd and --etcd URL belong together: name both, or none")
    settings = {"endpoints": endpoints, "prefix": prefix} if endpoints else {}
    if anyway:
        settings["anyway"] = "yes"
    return _run_operation(server, f"switch to {engine}", "switch", engine=engine, settings=settings)


def _run_operation(
    server: str, what: str, operation: ClusterOperation, **details: Any
) -> int | None:
    async def send_request() -> int:
        state = await request_cluster(server, ClusterRequest(operation, **details))
        _print(state)
        return exits.NOT_AS_WANTED if operation == "status" and state.unready_reason else exits.OK

    return run(send_request(), what, server)


def _print(state: ClusterState) -> None:
    if not output.is_for_people():
        members = [msgspec.structs.asdict(member) for member in state.members]
        output.print_json({**msgspec.structs.asdict(state), "members": members})
        return
    released = "" if state.released else ", which has only begun"
    note = (
        f"{state.engine}, epoch {state.epoch}{released}, as {state.node} sees it; "
        f"{state.commit} of {state.last} entries committed"
    )
    headings = ("NAME", "ADDRESS", "ROLE", "VOTES", "LAGS", "HEARD", "NODE ID")
    if invited := [member.name for member in state.members if member.admitted_by == "invite"]:
        note += f"; {', '.join(invited)} came by invite"
    output.print_table(headings, [_row(member, state.last) for member in state.members], note)
    output.print_warning(state.unready_reason)


def _row(member: MemberView, last: int) -> list[Any]:
    if member.last_contact_ms == 0:
        last_contact = "-"
    else:
        last_contact = (
            "never" if member.last_contact_ms < 0 else f"{member.last_contact_ms / 1000:.1f} s ago"
        )
    return [
        member.name,
        member.address,
        output.styled(member.role, _STYLES[member.role]),
        "yes" if member.votes else "no",
        str(max(0, last - member.held)) if member.held else "-",
        last_contact,
        f"{member.nid:08x}",
    ]
