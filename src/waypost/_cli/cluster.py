"""The ``waypost cluster`` commands, which inspect and reconfigure a running cluster.

Commands that change the membership wait for the change to complete and then print the members.
"""

import sys
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from waypost._base.os.terminal import warn
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.member_names import validate_member_name
from waypost._base.protocol.native.admin_wire import (
    UNREACHABLE,
    AccessRequest,
    ClusterOperation,
    ClusterRequest,
    ClusterState,
    MemberView,
)
from waypost._base.protocol.versions import NEWEST
from waypost._cli import exits, output
from waypost._cli.allow import connection_string_for
from waypost._cli.client_commands import run
from waypost._cli.etcd_options import ETCD_OPTIONS, etcd_settings
from waypost._cli.options import (
    Word,
    anyway_option,
    is_given,
    json_option,
    server_option,
    with_options,
)
from waypost._cli.output import echo
from waypost._cli.recover import recover
from waypost._cli.secret_output import deliver, make_private, output_option
from waypost._client.admin import read_status, request_access, request_cluster
from waypost._client.settings.extras import require_server
from waypost._server.pki.cluster_secret import (
    generate_cluster_secret,
    generate_invite,
    read_cluster_secret,
)
from waypost.errors import Rejected
lazy from waypost._server.engine.etcd.registry_setup import init_registry
lazy from waypost._server.etcd_client.client import EtcdClient

_IS_RESPONDING_NODE: Final = 0  # The `last_contact_ms` with which the responding node lists itself.
_STYLES: Final = {
    "leader": "green",
    "member": "green",
    "follower": "cyan",
    "learner": "blue",
    "away": "red",
}


@click.group()
def cluster() -> None:
    """Inspect a running cluster, or change its members or consensus engine.

    You can connect to any node, because requests are forwarded to the leader. To add a node, start
    it with 'waypost serve --join'. It becomes a voting member automatically, unless you also pass
    --learner.
    """


cluster.add_command(recover)


@cluster.command("secret")
@output_option
def secret(file: Path | None) -> None:
    """Generate a secret for a new cluster.

    Save the secret to a file and copy the file to each machine.

    \b
        waypost cluster secret --output waypost.secret
        waypost serve --secret-file waypost.secret --name a --cluster a=…,b=…,c=…

    Keep the secret private. Anyone who has it can add a node and read or change all data.
    """
    if file is not None and file.exists():
        raise click.UsageError(
            f"{file} already exists, and a cluster may depend on its secret. Choose another file."
        )
    deliver(generate_cluster_secret(), file)


@cluster.command("init")
@with_options(*ETCD_OPTIONS)
@json_option
def init(**options: Any) -> int | None:
    """Create an empty registry in etcd, for diskless nodes.

    Run this command once, with the etcd options of 'waypost serve'. A node that has a secret never
    creates a registry, because it cannot distinguish its first start from a loss of etcd's data.
    An existing registry is left unchanged.
    """
    if not options["etcd"]:
        raise click.UsageError("Only a registry in etcd needs this command. Add --etcd URL.")

    settings = etcd_settings(**options)
    require_server()

    async def create() -> None:
        with closing(EtcdClient(settings)) as client:
            is_new = await init_registry(client, settings.prefix)

        prefix = settings.prefix
        if is_new:
            words = f"Created an empty registry under {prefix}. You can start the nodes now."
        else:
            words = f"A registry already exists under {prefix}. It was left unchanged."
        output.print_result({"prefix": prefix, "created": is_new}, words)

    return run(create(), "create the registry", options["etcd"])


@cluster.command("invite")
@click.argument("name", required=False, default="")
@output_option
@server_option
@json_option
def invite(name: str, file: Path | None, server: str) -> int | None:
    """Create an invite for a new node.

    Pass the invite to 'waypost serve --join'. An invite can be used once and expires after an hour.
    If you specify NAME, only a node with that name can use the invite. Keep an unused invite as
    secret as an admin token.
    """
    if name:
        validate_member_name(name)
    if file is None:
        make_private(sys.stdout)

    async def send_request() -> None:
        invite = generate_invite()
        state = await request_access(
            server, AccessRequest("invite", name, sha256=sha256_of(invite))
        )
        connection_string = connection_string_for(invite, server, state)
        if file is None and output.is_for_people():
            name_option = f"--name {name} " if name else ""
            echo(
                f"waypost serve --install {name_option}"
                f"--host NODE_ADDRESS --join '{connection_string}'"
            )
        else:
            deliver(connection_string, file, {"invite": connection_string})

    return run(send_request(), "create an invite", server)


@cluster.command("rotate")
@click.option(
    "--to",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="A file with the new secret, created by 'waypost cluster secret'. [default: generate one]",
)
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="Permanently exclude this member from the cluster.",
)
@click.option(
    "--with",
    "learners",
    multiple=True,
    metavar="NAME",
    help="Also send the new secret to this learner. All other learners are excluded.",
)
@click.option(
    "--finish",
    is_flag=True,
    help="Complete the rotation. The old fingerprint and CA certificate then stop working.",
)
@anyway_option
@server_option
@json_option
def rotate(
    to: str | None,
    without: tuple[str, ...],
    learners: tuple[str, ...],
    finish: bool,
    anyway: bool,
    server: str,
) -> int | None:
    """Replace the cluster secret.

    The old secret no longer authenticates nodes or admins. Clients can keep using the old
    fingerprint and CA certificate until you run this command again with --finish.
    """
    if is_given("secret_file") and not (to or finish):
        raise click.UsageError(
            "The secret in --secret-file stops working after the rotation. Provide the new "
            "secret with --to FILE."
        )

    secret = read_cluster_secret(to).text if to else ""
    request = AccessRequest(
        "finish-rotation" if finish else "rotate-secret",
        anyway=anyway,
        secret=secret,
        without=without,
        learners=learners,
    )

    async def send_request() -> None:
        if not finish and sys.stdin.isatty():
            await _confirm_rotation(server, without, learners)
        if finish:
            warn(
                "Finishing cuts off the TLS clients that trust only the old CA, and the "
                "nodes cannot detect them. Give them the certificate from 'waypost ca'."
            )
            if not anyway and sys.stdin.isatty():
                click.confirm("Finish the rotation?", abort=True, err=True)

        state = await request_access(server, request)
        if not output.is_for_people():
            output.print_json({"fingerprint": state.fingerprint, "sent_to": state.sent_to})
        elif finish:
            echo(f"Only connection strings that end in #{state.fingerprint} work from now on.")
        else:
            echo(
                "The new secret is stored in keys/cluster-secret on "
                f"{', '.join(['this node', *state.sent_to])}. Back it up, and copy it over each "
                "node's --secret-file.",
                f"Update all connection strings to end in #{state.fingerprint}, distribute the "
                "new certificate from 'waypost ca', restart the clients, and then run 'waypost "
                "cluster rotate --finish'.",
            )

    return run(send_request(), "rotate the secret", server)


async def _confirm_rotation(
    server: str, without: tuple[str, ...], learners: tuple[str, ...]
) -> None:
    """Show what will happen to each node, and abort unless the user agrees."""
    state = await request_cluster(server, ClusterRequest("status"))
    for member in state.members:
        # A voter stays unless --without names it. A learner stays only if --with names it.
        stays = member.name not in without if member.votes else member.name in learners
        outcome = "get the secret" if stays else "be excluded"
        warn(f"Node {member.name} at {member.address} will {outcome}.")
    click.confirm("Rotate the cluster secret?", abort=True, err=True)


@cluster.command("status")
@server_option
@json_option
def status(server: str) -> int | None:
    """Show the members, their roles and their replication lag.

    \b
    Exit codes: 0 the node accepts writes, 5 it does not (the reason is printed).
    """
    return _run_operation(server, "get the cluster status", "status")


@cluster.command("promote")
@click.argument("name")
@server_option
@json_option
def promote(name: str, server: str) -> int | None:
    """Make the learner NAME a voting member.

    The node must be running with a data directory, and must have joined the cluster with 'waypost
    serve --join --learner'. A node that joins without --learner becomes a voting member by itself.
    """
    return _run_operation(server, f"promote the learner {name}", "add", name=name)


@cluster.command("remove")
@click.argument("name")
@server_option
@json_option
def remove(name: str, server: str) -> int | None:
    """Remove the member NAME from the cluster.

    If NAME is the leader, another member takes over.
    """
    return _run_operation(server, f"remove the member {name}", "remove", name=name)


@cluster.command("replace")
@click.argument("name")
@click.argument("other")
@server_option
@json_option
def replace(name: str, other: str, server: str) -> int | None:
    """Replace the member NAME with the learner OTHER in one step."""
    return _run_operation(
        server, f"replace the member {name} with {other}", "replace", name=name, other=other
    )


@cluster.command("transfer")
@click.argument("name", required=False, default="")
@server_option
@json_option
def transfer(name: str, server: str) -> int | None:
    """Transfer leadership to another member.

    Without NAME, the member with the most up-to-date log becomes the leader.
    """
    return _run_operation(server, "transfer leadership", "transfer", name=name)


@cluster.command("switch")
@click.option(
    "--engine",
    required=True,
    type=Word(["raft", "paxos", "etcd"]),
    help="The consensus engine to switch to.",
)
@click.option(
    "--etcd",
    "endpoints",
    metavar="URL[,URL]",
    help="The etcd endpoints, as http://HOST:PORT. Required with '--engine etcd'.",
)
@click.option(
    "--etcd-prefix",
    "prefix",
    default="/waypost",
    show_default=True,
    help="The key prefix to use in etcd.",
)
@click.option(
    "--anyway",
    is_flag=True,
    help="Proceed even if etcd accepts writes from unauthenticated clients.",
)
@server_option
@json_option
def switch(
    engine: str, endpoints: str | None, prefix: str, anyway: bool, server: str
) -> int | None:
    """Switch the consensus engine of a running cluster.

    With '--engine etcd', the log moves to an etcd cluster that you operate. Each member first tests
    the connection, using the etcd credentials that it was started with. The membership does not
    change, and you can switch back with the same command.
    """
    settings = {"endpoints": endpoints, "prefix": prefix} if endpoints else {}
    if anyway:
        settings["anyway"] = "yes"
    return _run_operation(
        server, f"switch the engine to {engine}", "switch", engine=engine, settings=settings
    )


@cluster.command("upgrade")
@anyway_option
@server_option
@json_option
def upgrade(server: str, anyway: bool) -> int | None:
    """Raise the cluster version after all nodes are upgraded.

    The new version enables the features and rules that older nodes do not support. After this
    command, no node can be downgraded, so take a backup first.

    If other machines query the nodes of a secured registry through DNS, run 'waypost allow dns'
    first.
    """

    async def send_request() -> None:
        await request_cluster(server, ClusterRequest("upgrade", anyway=anyway))
        node, _ = await read_status(server)
        # An older node knows no higher version, so it reports success without raising anything.
        if node.cluster_version < NEWEST:
            raise Rejected(
                f"The cluster version is still {node.cluster_version}, because node {node.node} "
                f"does not support version {NEWEST}. Upgrade Waypost on every node, then try again."
            )

        text = f"The cluster version is {node.cluster_version}."
        if len({build.version for build in node.builds.values()}) > 1:
            listed = ", ".join(
                f"{name} runs {build.version}" for name, build in node.builds.items()
            )
            warn(f"The nodes still run different builds ({listed}). Upgrade the remaining nodes.")
        else:
            text += " The upgrade is complete."
        output.print_result({"cluster_version": node.cluster_version}, text)

    return run(send_request(), "raise the cluster version", server)


def _run_operation(
    server: str, what: str, operation: ClusterOperation, **details: Any
) -> int | None:
    """Send a ``ClusterRequest`` with the fields in ``details``, and print the resulting members.

    ``what`` describes the operation for error messages, as in "transfer leadership".
    """

    async def send_request() -> int:
        state = await request_cluster(server, ClusterRequest(operation, **details))
        _print(state)
        if operation == "status" and state.unready_reason:
            return exits.NOT_AS_WANTED
        return exits.OK

    return run(send_request(), what, server)


def _print(state: ClusterState) -> None:
    if not output.is_for_people():
        members = [msgspec.structs.asdict(member) for member in state.members]
        output.print_json({**msgspec.structs.asdict(state), "members": members})
        return

    released = "" if state.released else " (still starting)"
    note = (
        f"Node {state.node} reports engine {state.engine}, epoch {state.epoch}{released}, and "
        f"{state.commit} of {output.count_text(state.last, 'entry', 'entries')} committed."
    )

    headings = ("NAME", "ADDRESS", "ROLE", "VOTER", "LAG", "LAST CONTACT", "NODE ID")
    if invited := [member.name for member in state.members if member.admitted_by == "invite"]:
        note += f" Joined by invite: {', '.join(invited)}."
    output.print_table(headings, [_row(member, state.last) for member in state.members], note)
    output.print_warning(state.unready_reason)


def _row(member: MemberView, last_index: int) -> list[Any]:
    """Return a member's row. ``last_index`` is the end of the responding node's log."""
    # `held` is the last entry that the member is known to have. Only the leader knows it for all.
    lag = str(max(0, last_index - member.held)) if member.held else "-"

    return [
        member.name,
        member.address,
        output.styled(member.role, _STYLES[member.role]),
        "yes" if member.votes else "no",
        lag,
        _last_contact_text(member.last_contact_ms),
        f"{member.nid:08x}",
    ]


def _last_contact_text(last_contact_ms: int) -> str:
    """Format the time since the responding node heard from a member, or its special values."""
    if last_contact_ms == _IS_RESPONDING_NODE:
        return "-"
    if last_contact_ms == UNREACHABLE:
        return "unreachable"

    has_never_been_heard = last_contact_ms < 0
    if has_never_been_heard:
        return "never"
    return f"{last_contact_ms / 1000:.1f} s ago"
