"""Refuse the options that would have no effect in combination with the others.

Every command is checked here after its arguments are parsed. Each field of a rule is a list of
terms, separated by spaces. A term is an option (``--etcd``), an argument's name in capitals
(``NAME``), or either with a value (``--engine=etcd``). A term holds if the user has set it.
``tests/system/cli/test_option_rules.py`` fails for a new option until someone has reviewed it.

The options of a program are also keys of a file, so ``_apps/file/options.py`` has their rules.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import click
from click.core import ParameterSource

from waypost._base.os.terminal import warn
from waypost._base.protocol.access.credentials import WITHOUT_TOKEN


class Needs(NamedTuple):
    """If the user sets any of ``terms``, at least one of ``others`` must be set too.

    For example, ``Needs("--etcd-key", "--etcd-cert")`` refuses a key without a certificate.
    """

    terms: str
    others: str


class Excludes(NamedTuple):
    """If the user sets any of ``terms``, all of ``others`` are refused.

    For example, ``Excludes("--undo", "--reason --deadline")`` refuses ``--undo --reason x``. The
    rule does not apply if a term in ``unless`` holds.
    """

    terms: str
    others: str
    unless: str = ""


Rule = Needs | Excludes
_ETCD: Final = (
    Needs("--etcd-prefix", "--etcd"),
    Needs("--etcd-password-file", "--etcd-user"),
    Needs("--etcd-user", "--etcd-password-file"),
    Needs("--etcd-key", "--etcd-cert"),
)

# The rules of the core's commands, by their paths. `with_rules` adds those of extensions.
RULES: Final[dict[str, tuple[Rule, ...]]] = {
    "allow": (
        Excludes(
            " ".join(f"NAME={name}" for name in WITHOUT_TOKEN),
            "--token-file --output --token-only --expires",
        ),
        Excludes("--no-register", "--register --add"),
        Excludes(
            "--add", "--replace --namespace --expires --anyway --token-file --output --token-only"
        ),
    ),
    "audit": (Excludes("--compare", "--seen"),),
    "cluster init": _ETCD,
    "cluster rotate": (Excludes("--finish", "--to --without --with"),),
    "cluster switch": (
        Needs("--engine=etcd", "--etcd"),
        Needs("--etcd --etcd-prefix --anyway", "--engine=etcd"),
    ),
    "deploy": (
        Excludes("--remove", "--restart --now --rollback --env-file"),
        Excludes("--rollback", "--restart"),
        Excludes("--from", "FOLDER"),
        Needs("--env-file --rollback", "--from"),
        Needs("--to", "--rollback"),
    ),
    "deregister": (Excludes("--machine", "NAME --namespace"),),
    "doctor": (Excludes("--notify", "--bundle"),),
    "drain": (Excludes("--host", "NAME"), Excludes("--undo", "--reason --deadline")),
    "logs": (Excludes("--follow", "--until"),),
    "mtls": (Excludes("--back", "--enforce"), Needs("--anyway", "--enforce")),
    "override": (Excludes("--remove", "--weight --meta"),),
    # With --ttl 0, this command exits at once, whereas 'waypost run' keeps its port open.
    "register": (Excludes("--ttl=0", "--ready-port"),),
    "secure": (Excludes("--back", "--enforce"),),
    "serve": (
        # A member may have etcd credentials, because its cluster can switch to etcd later.
        Needs("--etcd-ca --etcd-cert --etcd-user", "--etcd --data-dir"),
        *_ETCD,
        Excludes("--etcd", "--data-dir --cluster --join"),
        Excludes("--in-memory", "--data-dir --etcd"),
        Needs("--etcd", "--name"),
        Needs("--cluster --join --learner", "--data-dir"),
        Excludes("--cluster", "--join"),
        Needs("--backup-dir --secret-file --accept-data-loss", "--data-dir --etcd"),
        Needs("--secured", "--data-dir --secret-file"),
        Excludes("--insecure", "--secured"),
        Needs("--backup-every", "--backup-dir"),
        Needs("--tls-cert", "--tls-key"),
        Needs("--tls-key", "--tls-cert"),
        Excludes("--without=dns", "--dns-ttl --dns-forward --domain"),
        Excludes("--without=dns", "--dns-port", unless="--dns-port=0"),
    ),
}

# The rule of the commands that connect to a registry, through `options.server_option`.
_CONNECTING: Final = Excludes("--data-dir", "--server")


def with_rules(*rules: Rule) -> Callable[[click.Command], click.Command]:
    """Return a decorator that gives a command rules in addition to those in ``RULES``."""

    def add(command: click.Command) -> click.Command:
        vars(command)["rules"] = rules  # Click's class does not declare this attribute.
        return command

    return add


def rules_of(command: click.Command, path: str) -> tuple[Rule, ...]:
    """Return the rules of a command, without those that many commands share."""
    return *RULES.get(path, ()), *vars(command).get("rules", ())


def enforce_rules(command: click.Command, path: str) -> None:
    """Make a command and its subcommands check their options. A second call has no effect."""
    # The check replaces parse_args on the command object itself, which also marks it as done.
    if "parse_args" in vars(command):
        return

    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            enforce_rules(subcommand, f"{path} {name}")

    parse = command.parse_args
    rules = rules_of(command, path)
    parameter_names = {parameter.name for parameter in command.params}
    if parameter_names.issuperset({"server", "data_dir", "secret_file"}):
        rules = (*rules, _CONNECTING)

    def parse_and_check(context: click.Context, arguments: list[str]) -> list[str]:
        rest = parse(context, list(arguments))
        if command.params and not context.resilient_parsing:
            if problem := next(_problems(context, rules), ""):
                raise click.UsageError(problem, context)
            _warn_of_repeats(context, arguments)
        return rest

    vars(command)["parse_args"] = parse_and_check


def names_of(parameter: click.Parameter) -> list[str]:
    """Return the names by which a rule can refer to an option or an argument."""
    return parameter.opts if isinstance(parameter, click.Option) else [str(parameter.name).upper()]


def _problems(context: click.Context, rules: tuple[Rule, ...]) -> Iterator[str]:
    """Yield an error message for each violation of a rule."""
    given = _given(context)

    def holding(terms: str) -> list[str]:
        return [term for term in terms.split() if _holds(term, given)]

    for rule in rules:
        for term in holding(rule.terms):
            if isinstance(rule, Needs):
                if not holding(rule.others):
                    needed = " or ".join(rule.others.split())
                    yield f"{term} requires {needed}. Add it, or remove {term}."
            elif not holding(rule.unless):
                for other in holding(rule.others):
                    yield f"{other} has no effect with {term}. Remove one of them."


def _given(context: click.Context) -> dict[str, object]:
    """Return the values that the user has set, under each name of their parameters."""
    given: dict[str, object] = {}
    for parameter in context.command.params:
        source = context.get_parameter_source(str(parameter.name))
        value = context.params.get(str(parameter.name))
        # Users export $WAYPOST once for all commands, so it does not count as a given option.
        is_ambient = source is ParameterSource.ENVIRONMENT and parameter.envvar == "WAYPOST"
        is_empty = value is False or value in (None, "", (), [], {}, set())
        if not (source is ParameterSource.DEFAULT or is_ambient or is_empty):
            given |= dict.fromkeys(names_of(parameter), value)
    return given


def _holds(term: str, given: dict[str, object]) -> bool:
    """Return True if the user has set a term's option, to its value if the term has one."""
    name, equals, wanted = term.partition("=")
    if not equals or name not in given:
        return name in given

    value = given[name]
    if isinstance(value, set):
        return wanted in value
    if isinstance(value, int | float):
        return wanted == f"{value:g}"
    return wanted == value


def _warn_of_repeats(context: click.Context, arguments: list[str]) -> None:
    """Warn if an option that takes one value is repeated.

    A user who repeats an option may expect all values to apply, but click keeps only the last one.
    This is not an error, because scripts repeat an option on purpose to override an earlier value.
    """
    _, _, order = context.command.make_parser(context).parse_args(list(arguments))
    for option, count in Counter(order).items():
        takes_one = isinstance(option, click.Option) and not (option.multiple or option.is_flag)
        # Nobody expects both values of '--port 1 --port 2' to apply, so integers need no warning.
        is_integer = isinstance(option.type, click.IntRange) or option.type.name == "port"
        if takes_one and count > 1 and not is_integer:
            takes_list = "[," in (option.metavar or "")  # An example is the metavar "URL[,URL]".
            fix = " Separate the values with commas." if takes_list else ""
            warn(f"{option.opts[0]} is given {count} times, so only its last value is used.{fix}")
