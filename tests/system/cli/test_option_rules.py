"""Tests that no command silently ignores an option."""

import re
import shlex
from collections.abc import Iterator

import click
import pytest

from tests.support.processes import Cli
from waypost._cli.main import commands
from waypost._cli.option_rules import RULES, names_of, rules_of

# Before you add an option here, follow it through every branch of its command, also when the
# object that it changes already exists. Give it a rule if some other option can make it useless.
REVIEWED = """
serve: --config --name --host --port --http-port --insecure --cluster --join
    --notify-url-file
    --learner --engine --advertise --backup-dir --backup-every --dns-port --dns-ttl --dns-forward
    --datacenter --site --domain --keys-max --without --public-name --https-port
    --silent-hold --shut-out --install --secured --in-memory
    --xds-tls-port --tls-cert --tls-key --proxy-from
    --allow-query-token --limit --xds-port --with --check-allow --check-scripts --etcd
    --etcd-prefix --etcd-ca --etcd-cert --etcd-key --etcd-user --etcd-password-file
    --accept-data-loss --verbose --quiet
agent: --name --advertise --host --http-port --dns-port --default-token-file --default-token-from
    --tokens-from --xds-port --check-allow --public-name --verbose --namespace
register: --port --host --id --weight --tag --meta --version --ttl
    --check --check-header --check-interval --check-timeout --zone --ready-port
run: --port --host --id --weight --tag --meta --version --ttl --drain --linger --confirmation
    --stop-signal --check --check-header --check-interval --load-from --ready-port --no-patch
    --mtls --mtls-port --open --check-timeout --zone --upstream --allow-host --upstream-ca
    --access-log --file --one-off
up: --without --allow-outside
proxy: --access-log --host --name --allow-host --upstream-ca
resolve: --one --health --tag --zone --meta --version
list services: --site
list matches: --limit
status: --details
history: --id --since --limit
drain: --deadline --host --reason --undo
override: --weight --meta --remove
deregister: --machine
split: --remove
rollout start: --to --steps --hold --max-slowdown --deadline --no-wait
rollout status: --wait
ready: --version --instance --timeout
deploy: --ssh --dry-run --now --leave-data --timeout --as-machine --without --anyway
    --restart --remove --same-application --from --env-file --rollback --to
logs: --ssh --follow --lines --since --until --grep --as-machine
exec: --ssh --as-machine
diff: --prune --anyway --take-over
apply: --prune --anyway --take-over
lock: --wait --ttl
key put: --revision
key delete: --revision
ui: --port
allow: --deploy --calls --no-register --add --anyway --namespace
    --register --resolve --operate --keys --keys-read --agent --nomad --viewer --admin
    --expires --replace --token-file --output --token-only
rotate: --anyway --old --token-file --output --token-only
revoke: --yes
trust add: --issuer --audience --claim --subject --lowercase-name --register --resolve --operate
    --keys --keys-read --agent --nomad --lifetime --jwks-url --jwks-file --issuer-ca-file
    --issuer-token-file --anyway --replace --namespace --calls
secure: --enforce --back --anyway
mtls: --enforce --back --anyway
audit: --since --seen --compare
cluster init: --etcd --etcd-prefix --etcd-ca --etcd-cert --etcd-key --etcd-user
    --etcd-password-file
cluster invite: --output
cluster recover: --accept-data-loss
cluster rotate: --to --without --with --finish --anyway
cluster secret: --output
cluster switch: --engine --etcd --etcd-prefix --anyway
cluster upgrade: --anyway
snapshot restore: --name --revoke-all
snapshot save: --stale
sync: --from --to --both-ways --service --hold --dry-run --from-token-file --to-token-file --from-ca
    --to-ca --ready-file --verbose
doctor: --bundle --cluster --notify
xds-bootstrap: --language --zone --tls --namespace
"""
COMMON = {"--namespace", "--server", "--data-dir", "--secret-file", "--json"}


def walk(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield prefix + name, command
        if isinstance(command, click.Group):
            yield from walk(command, f"{prefix}{name} ")


def test_every_option_has_been_reviewed() -> None:
    reviewed = dict(re.findall(r"^(\w.*?):(.*(?:\n .*)*)", REVIEWED, re.MULTILINE))
    new = [
        f"{path} {option.opts[-1]}"
        for path, command in walk(commands)
        for option in command.params
        if isinstance(option, click.Option)
        and COMMON.union(reviewed.get(path, "").split()).isdisjoint(option.opts)
    ]
    assert not new, "Check whether these options need a rule, and add them to REVIEWED."


def test_rules_name_only_existing_options() -> None:
    by_path = dict(walk(commands))
    assert RULES.keys() <= by_path.keys()
    for path, command in by_path.items():
        known = {name for each in command.params for name in names_of(each)}
        terms = " ".join(part for rule in rules_of(command, path) for part in rule).split()
        assert {term.partition("=")[0] for term in terms} <= known, path


@pytest.mark.parametrize(
    ("line", "ignored"),
    [
        ("drain web w1 --undo --reason disk", "--reason"),
        ("allow anyone --expires 1h", "--expires"),
        ("audit --compare --seen", "--seen"),
        ("cluster switch --engine raft --etcd-prefix /a", "--etcd-prefix"),
        ("register a --port 1 --check-interval 1s", "--check-interval"),
        ("run --linger 0 -- no-such-program", "--linger"),
        ("register a --port 1 --meta k=1 --meta k=2", "--meta"),
        ("override a b --remove --weight 0", "--weight"),
        ("secure --back --enforce", "--enforce"),
        ("secure --namespace shop", "--namespace"),
        ("mtls orders --back --enforce", "--enforce"),
        ("mtls orders --anyway", "--anyway"),
        ("serve --backup-dir backups", "--backup-dir"),
        ("serve --join 127.0.0.1:1", "--join"),
        ("serve --without dns,prometheus --dns-forward 127.0.0.1", "--dns-forward"),
        ("serve --xds-port 0", "--with=xds"),
        ("serve --with eureka --allow-query-token", "--with=consul"),
        ("list services --data-dir . --server 127.0.0.1:1", "--server"),
        ("sync diff --from consul://127.0.0.1:1 --hold 1s", "--hold"),
        ("sync diff --from consul://127.0.0.1:1?dc=a&dc=b", "dc"),
    ],
)
def test_option_without_an_effect_is_refused(cli: Cli, line: str, ignored: str) -> None:
    result = cli.run(*shlex.split(line))

    assert (result.code, ignored in result.err) == (64, True), result


def test_variable_for_all_commands_conflicts_with_nothing(cli: Cli) -> None:
    result = cli.run("list", "services", "--data-dir", str(cli.directory), server="127.0.0.1:1")

    assert "socket" in result.err


def test_replaced_value_is_reported(cli: Cli) -> None:
    result = cli.run("xds-bootstrap", "--zone", "a", "--zone=b")

    assert result.err == "waypost: --zone is given 2 times, so only its last value is used.\n"
