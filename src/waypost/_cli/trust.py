"""The ``waypost trust`` commands, which let workloads log in with their platform's JWT."""

import click
import msgspec

from waypost._base.os.terminal import warn
from waypost._base.protocol.access.claims import NAME
from waypost._base.protocol.access.identities import Grants, grants_text
from waypost._base.protocol.access.trust_rules import LIFETIME_MS, TrustRule
from waypost._base.protocol.native.admin_wire import AccessRequest, Ended
from waypost._cli import output
from waypost._cli.allow import connection_string_for, grant_options, require_namespace_option
from waypost._cli.client_commands import run
from waypost._cli.options import anyway_option, duration, json_option, pair, server_option
from waypost._cli.output import echo
from waypost._client.admin import request_access


@click.group()
def trust() -> None:
    """Manage the rules by which workloads log in with a JWT, such as a service account token."""


@trust.command(short_help="Add or change a trust rule.")
@click.argument("name")
@click.option(
    "--issuer",
    required=True,
    metavar="URL",
    help="The required 'iss' claim, or spiffe://TRUST_DOMAIN for JWT-SVIDs without that claim.",
)
@click.option("--audience", required=True, metavar="TEXT", help="The required 'aud' claim.")
@click.option(
    "--claim",
    "claims",
    type=pair,
    multiple=True,
    metavar="NAME=GLOB",
    help="Require a claim. A nested claim's NAME is a JSON pointer. '*' and '{any}' match inside "
    "one segment, and a last segment '*' matches the rest. '{name}' matches the identity's name, "
    "which the grants and --namespace can use. Repeatable.",
)
@click.option(
    "--subject", "subjects", multiple=True, metavar="GLOB", help="Short for --claim sub=GLOB."
)
@click.option(
    "--lowercase-name",
    is_flag=True,
    help="Let '{name}' match uppercase letters, and convert them to lowercase.",
)
@grant_options
@click.option(
    "--lifetime",
    type=duration,
    default=f"{LIFETIME_MS // 60_000}m",
    show_default=True,
    metavar="TIME",
    help="The longest time that a token stays valid after its login.",
)
@click.option(
    "--jwks-url",
    default="",
    metavar="URL",
    help="Request the issuer's keys from URL instead of using OIDC discovery.",
)
@click.option(
    "--jwks-file",
    default="",
    metavar="FILE",
    help="Read the issuer's keys from FILE on each node instead of requesting them.",
)
@click.option(
    "--issuer-ca-file",
    default="",
    metavar="FILE",
    help="Verify the issuer with the CA in FILE on each node.",
)
@click.option(
    "--issuer-token-file",
    default="",
    metavar="FILE",
    help="Send the bearer token in FILE on each node to the issuer, as Kubernetes requires.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Change the rule if it exists. The workloads that still match keep running.",
)
@anyway_option
@server_option
@json_option
def add(
    name: str,
    issuer: str,
    audience: str,
    claims: tuple[tuple[str, str], ...],
    subjects: tuple[str, ...],
    lowercase_name: bool,
    grants: Grants,
    lifetime: float,
    jwks_url: str,
    jwks_file: str,
    issuer_ca_file: str,
    issuer_token_file: str,
    replace: bool,
    anyway: bool,
    server: str,
) -> int | None:
    """Add the trust rule NAME, and print the connection string for its workloads.

    Without --calls or --resolve, the workloads get --resolve '*', unless --agent is the only grant.
    The command warns if the node cannot load the issuer's keys, but still adds the rule.
    """
    only_agent = Grants(agent=grants.agent, namespace=grants.namespace)
    is_only_agent = bool(grants.agent) and grants == only_agent
    if not (is_only_agent or grants.lookups):
        grants = msgspec.structs.replace(grants, resolve=("*",))

    required = {("sub", glob) for glob in subjects} | set(claims)
    rule = TrustRule(
        name=name,
        issuer=issuer,
        audience=audience,
        claims=tuple(sorted(required)),
        grants=grants,
        lifetime_ms=round(lifetime * 1000),
        jwks_url=jwks_url,
        jwks_file=jwks_file,
        ca_file=issuer_ca_file,
        token_file=issuer_token_file,
        lowercases_name=lowercase_name,
    )

    return run(
        _add(server, rule, replaces=replace, anyway=anyway), f"add the trust rule {name}", server
    )


@click.command("trust-rules", short_help="List the trust rules.")
@server_option
@json_option
def list_rules(server: str) -> int | None:
    """List the trust rules in the order in which a login tries them."""
    return run(_list(server), "list the trust rules", server)


@trust.command(short_help="Remove a trust rule.")
@click.argument("name")
@server_option
@json_option
def remove(name: str, server: str) -> int | None:
    """Remove the trust rule NAME, and end the tokens, instances and locks of its workloads."""
    return run(_remove(server, name), f"remove the trust rule {name}", server)


async def _add(server: str, rule: TrustRule, *, replaces: bool, anyway: bool) -> None:
    if replaces:
        # If the existing rule has a namespace, --namespace must be given again. Otherwise, the
        # replacement would silently move the grants out of that namespace.
        # The name in the request filters only the identities, so the response has all rules.
        listed = await request_access(server, AccessRequest("list", rule.name))
        for existing in listed.rules:
            if existing.name == rule.name:
                require_namespace_option(existing.grants)

    request = AccessRequest("trust", rule.name, replaces=replaces, anyway=anyway, rule=rule)
    state = await request_access(server, request)

    # A namespace that contains "{name}" depends on the claims, and is known only after the login.
    namespace = "" if NAME in rule.grants.namespace else rule.grants.namespace
    text = connection_string_for("jwt:FILE", server, state, namespace)

    if output.is_for_people():
        has_ended_anything = state.ended != Ended()
        if has_ended_anything:
            echo(f"The change ended {_ended_text(state.ended)}.")
        if not state.keys_failure:
            echo("The node has loaded the issuer's keys.")
        echo(f"Workloads of rule {rule.name} whose JWT is in FILE connect with WAYPOST={text}")
    else:
        event = "trusted" if state.outcome else "unchanged"
        output.print_json(
            {
                "event": event,
                "name": rule.name,
                "waypost": text,
                "keys_failure": state.keys_failure,
                "ended": msgspec.structs.asdict(state.ended),
            }
        )

    if state.keys_failure:
        warn(
            f"The rule was saved, but the node cannot load its keys ({state.keys_failure}). Repair "
            "the issuer or the rule's files, or correct the rule with --replace."
        )


async def _list(server: str) -> None:
    rules = (await request_access(server, AccessRequest("list"))).rules
    rows: list[list[str]] = []
    for rule in rules:
        claims = " ".join(f"{claim}={glob}" for claim, glob in rule.globs)
        rows.append([rule.name, rule.issuer, rule.audience, claims, grants_text(rule.grants)])

    asdict = msgspec.structs.asdict
    output.print_list(
        {"rules": [asdict(rule) | {"grants": asdict(rule.grants)} for rule in rules]},
        ("NAME", "ISSUER", "AUDIENCE", "CLAIMS", "PERMISSIONS"),
        rows,
        if_empty="There are no trust rules.",
    )


async def _remove(server: str, name: str) -> None:
    ended = (await request_access(server, AccessRequest("distrust", name))).ended
    words = f"Removed the trust rule {name}, which ended {_ended_text(ended)}."
    output.print_event(words, "removed", name=name, ended=msgspec.structs.asdict(ended))


def _ended_text(ended: Ended) -> str:
    count = output.count_text
    return (
        f"{count(ended.identities, 'identity', 'identities')}, {count(ended.tokens, 'token')}, "
        f"{count(ended.instances, 'instance')} and {count(ended.lock_sessions, 'lock session')}"
    )
