"""The reference of the options of nodes and agents, and of the client's environment."""

from collections.abc import Iterator

import click

from docgen.reference import cli
from docgen.reference.markdown import code, codes, fenced, table
from waypost._base.connection_files import ADDRESS_VARIABLE
from waypost._base.protocol.access.addresses import ADDRESS_DEFAULT, PORT_DEFAULT
from waypost._cli.serve.config import FILE
from waypost._client.settings.variables import (
    ACCESS_LOG_VARIABLE,
    HOST_VARIABLE,
    NAMESPACE_VARIABLE,
    NO_PATCH_VARIABLE,
    OVERRIDE_VARIABLE,
    READY_PORT_VARIABLE,
    REGISTER_VARIABLE,
    TRAFFIC_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
)

VARIABLES = {
    ADDRESS_VARIABLE: (
        code(ADDRESS_DEFAULT),
        "The [connection string](#connection-string) for clients, commands and agents.",
    ),
    NAMESPACE_VARIABLE: (
        "That of the connection string or the identity",
        "The [default namespace](../how-to/gitops.md#use-namespaces) of names. `/` selects none.",
    ),
    HOST_VARIABLE: (
        "Detected",
        "The host that commands and hooks register, unless they get `--host` or `host`.",
    ),
    READY_PORT_VARIABLE: (
        "",
        "The [readiness port](../how-to/run.md#readiness) of commands and hooks.",
    ),
    NO_PATCH_VARIABLE: (
        "",
        "The libraries that Waypost must not patch, separated by commas, or `all`.",
    ),
    ZONE_VARIABLE: (
        "",
        "The zone of this process. Server integrations register it, and calls prefer it.",
    ),
    VERSION_VARIABLE: (
        "",
        "The default version of a registration, and of `waypost ready`.",
    ),
    "WAYPOST_LOCK_TOKEN": ("", "The fencing token, which `waypost lock` sets for its command."),
    "WAYPOST_SERVICE": (
        "The registered service, or the program's name",
        "The name of this process in the dependency graph.",
    ),
    OVERRIDE_VARIABLE: (
        "",
        "Addresses that replace the instances of single services, such as `orders=localhost:9000`.",
    ),
    REGISTER_VARIABLE: (
        "On",
        "`0`, `false`, `no` or `off` keeps hooks, clients and commands from registering.",
    ),
    ACCESS_LOG_VARIABLE: (
        "Off",
        (
            "`text` or `json` writes the [access log](../how-to/monitor.md#follow-one-call) of the "
            "process to stderr. `--access-log` sets it."
        ),
    ),
    TRAFFIC_VARIABLE: (
        "On",
        "`0`, `false`, `no` or `off` stops all traffic reports, which rollouts depend on.",
    ),
    "XDG_STATE_HOME": (
        "`~/.local/state` on Linux",
        (
            "Without `--data-dir`, `waypost serve` [stores its data](../how-to/cluster.md"
            "#where-a-node-stores-its-data) in the subdirectory `waypost`."
        ),
    ),
    "XDG_CACHE_HOME": (
        "systemd's `$CACHE_DIRECTORY`, or `~/.cache`",
        (
            "Clients keep the last known instances in the subdirectory `waypost`. If "
            "`WAYPOST=@FILE` is set and the user owns a directory `FILE.cache`, they use that "
            "instead. `waypost up` creates one. Without a "
            "writable home, they use a private `waypost-UID` in `$TMPDIR` or `/tmp`. They "
            "ignore a file that another user could have written."
        ),
    ),
}
"""The default and meaning of each variable. A test checks that the package reads no others."""
CONNECTION_STRINGS = {
    "10.0.0.1:8300,10.0.0.2:8300": "The nodes of an open registry.",
    "registry.internal": f"A host name with the default port, {PORT_DEFAULT}.",
    "waypost://[2001:db8::1]:8300": "An IPv6 address, with the optional scheme.",
    "TOKEN@10.0.0.1:8300#FINGERPRINT": "A secured registry, as printed by `waypost allow`. The "
    "client uses TLS, and sends the token only to nodes that match the fingerprint. Without "
    "`#FINGERPRINT`, it sends a token only to loopback.",
    "TOKEN@10.0.0.1:8300/staging#FINGERPRINT": "The same with a "
    "[default namespace](../how-to/gitops.md#use-namespaces), so that `orders` means "
    "`staging/orders`.",
    "jwt:/run/token@10.0.0.1:8300#FINGERPRINT": "A [login](../how-to/login.md) with the JWT "
    "in the file.",
    "@/run/secrets/waypost": "A file that contains a connection string. The client reads it "
    "again when it reconnects, so you can replace the token.",
    "static:orders=127.0.0.1:8001": "Fixed instances, for a Python client without a registry.",
}
FILE_EXAMPLE = """\
data-dir = "/var/lib/waypost/data"
host = "0.0.0.0"
public-name = ["registry.example.com", "waypost.prod"]
limit = {instances = 50000}
check-scripts = false"""


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Configuration"
    yield (
        "This page covers [clients](#environment-variables), [nodes](#waypost-serve) and "
        "[agents](#waypost-agent)."
    )
    yield "## Environment variables"
    yield table(
        ("Variable", "Default", "Description"),
        ((code(name), *columns) for name, columns in VARIABLES.items()),
    )
    yield "## Connection string"
    yield "`$WAYPOST`, `--server` and `waypost.connect()` accept these forms:"
    yield table(
        ("Example", "Meaning"), ((code(text), why) for text, why in CONNECTION_STRINGS.items())
    )
    yield "## waypost serve"
    yield (
        "You can set each option on the command line, in an environment variable or in a TOML "
        f"file, in this order of precedence. The node reads `{FILE}` in the current directory "
        "unless you pass `--config`. In the file, an array replaces a list with commas, and a "
        "table replaces `NAME=VALUE` pairs:"
    )
    yield fenced(FILE_EXAMPLE, "toml")
    for option in cli.options_of(cli.command_named("serve")):
        yield from _serve_option(option)
    yield "## waypost agent"
    yield "The [agent](../compat/agent.md) takes its options from the command line."
    yield cli.option_table(cli.options_of(cli.command_named("agent")))


def _serve_option(option: click.Option) -> Iterator[str]:
    keys = [name[2:] for name in option.opts if name.startswith("--")]
    facts = {
        "Option": code(cli.synopsis(option)),
        "File key": "" if keys == ["config"] else codes(keys),
        "Variable": codes(option.envvar or ()),
        "Default": cli.default_of(option),
    }
    yield f"### `--{keys[0]}`"
    yield cli.help_of(option)
    yield "\n".join(f"- {name}: {value}" for name, value in facts.items() if value)
