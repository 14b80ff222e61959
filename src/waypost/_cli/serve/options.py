"""The API options of ``waypost serve``, and their parsers.

``api_arguments`` converts the options to the fields of ``ServerConfig``.
"""

import ipaddress
import re
from collections.abc import Collection, Sequence
from typing import Any, Final

import click

from waypost._base import extensions
from waypost._base.net.host_port import parse_host_port
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.calls.service_hosts import DOMAINS
from waypost._cli.option_rules import Needs, with_rules
from waypost._cli.options import PORT, TLS_PORT, GroupedCommand
from waypost._server.api.dns.settings import TTL_S_MAX, DnsSettings
from waypost._server.config import NATIVE_PORT, OPTIONAL_APIS
from waypost._server.registry.auth.limits import Limits
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost.errors import Invalid, did_you_mean, none_of
from waypost.model import validate_service

DNS_PORT: Final = 8600
_LABEL: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_.])?")
_FILE: Final = click.Path(exists=True, dir_okay=False)

# Every limit must be below this number, up to which a float represents all integers exactly.
_LIMIT_END: Final = 1 << 53


def read_address(text: str) -> tuple[str, int]:
    try:
        return parse_host_port(text)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a valid address. Use HOST:PORT, as in 10.0.0.1:{NATIVE_PORT}."
        ) from None


def _items(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split(",")))


def _with(text: str) -> set[str]:
    """Parse ``--with``, which names the APIs of extensions. They are disabled by default."""
    names = set(_items(text))
    if always := sorted(names.intersection(OPTIONAL_APIS)):
        raise click.BadParameter(f"{always[0]!r} is enabled by default. Remove it from --with.")
    return _known_apis(names, extensions.apis())


def _without(text: str) -> set[str]:
    """Parse ``--without``, which names built-in APIs. They are enabled by default."""
    names = set(_items(text))
    if never := sorted(names.intersection(extensions.apis())):
        raise click.BadParameter(
            f"{never[0]!r} is disabled unless --with names it. Remove it from --without."
        )
    return _known_apis(names, OPTIONAL_APIS)


def _known_apis(names: set[str], known: Collection[str]) -> set[str]:
    if unknown := sorted(names.difference(known)):
        raise click.BadParameter(
            f"Unknown API {unknown[0]!r}. Choose from {', '.join(known)}."
            + did_you_mean(unknown[0], known)
        )
    return names


def _host_names(text: str) -> list[str]:
    names = list(_items(text))
    for name in names:
        if not _HOST_NAME.fullmatch(name):
            raise click.BadParameter(
                f"{name!r} is not a valid host name. Omit the scheme and port, as in "
                "registry.example.com."
            )
    return names


def _networks(text: str) -> list[str]:
    networks = [] if text == "none" else text.split(",")
    try:
        AllowedAddresses(networks)
    except Invalid as error:
        raise click.BadParameter(error.message) from None
    return networks


def _limits(_context: click.Context, _option: click.Parameter, items: tuple[str, ...]) -> Limits:
    """Parse the values of ``--limit``, each of which has the form ``NAME=N[,NAME=N]``."""
    limits: dict[str, int] = {}
    for item in _items(",".join(items)):
        name, _, number = item.partition("=")
        if name not in Limits.__struct_fields__:
            raise click.BadParameter(none_of(name, Limits.__struct_fields__))
        if not number.isdecimal() or not 0 < int(number) < _LIMIT_END:
            raise click.BadParameter(
                f"{item!r} is not a valid limit. Use a positive integer, as in {name}=50000."
            )
        limits[name] = int(number)
    return Limits(**limits)


def _ttls(text: str) -> dict[str, int]:
    """Parse ``--dns-ttl`` into TTLs by service name. The default TTL has the name ""."""
    ttls: dict[str, int] = {}
    for item in _items(text):
        service, named, seconds = item.rpartition("=")
        if not seconds.isdecimal() or int(seconds) > TTL_S_MAX:
            raise click.BadParameter(
                f"{item!r} is not a valid TTL. Use whole seconds from 0 to {TTL_S_MAX}, "
                "optionally for one service, as in 5 or orders=5."
            )
        try:
            ttls[validate_service(service) if named else ""] = int(seconds)
        except Invalid as error:
            raise click.BadParameter(error.message) from None
    return ttls


def _dns_servers(text: str) -> tuple[tuple[str, int], ...]:
    return tuple(map(_dns_server, _items(text)))


def _dns_server(text: str) -> tuple[str, int]:
    """Parse the address of an upstream DNS server. The port defaults to 53."""
    try:
        host, port = parse_host_port(text, 53)
        return str(ipaddress.ip_address(host)), port
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a valid DNS server address. Use an IP address and port, as in "
            "10.0.0.2:53."
        ) from None


def _label(text: str) -> str:
    return _labels(text, most=1)


def _domain(text: str) -> str:
    return _labels(text.strip("."), most=8) if text else ""


def _labels(text: str, most: int) -> str:
    """Validate a DNS name of at most ``most`` labels, and return it in lowercase."""
    labels = text.split(".")
    if len(labels) > most or not all(map(_LABEL.fullmatch, labels)):
        raise click.BadParameter(
            f"{text!r} is not valid in a DNS name. Use letters, digits and inner hyphens"
            + (", with dots between labels." if most > 1 else ".")
        )
    return text.lower()


_DEFAULT_LIMITS_TEXT: Final = repr(Limits()).removeprefix("Limits(").removesuffix(")")

API_OPTIONS: Final = (
    click.option(
        "--dns-port",
        type=PORT,
        default=DNS_PORT,
        show_default=True,
        help="The port for DNS over UDP and TCP. Use 0 to pick a free port.",
    ),
    click.option(
        "--dns-ttl",
        type=_ttls,
        default="0",
        metavar="S[,SERVICE=S]",
        help="The TTL of DNS records in seconds, optionally per service.",
    ),
    click.option(
        "--dns-forward",
        type=_dns_servers,
        default="",
        metavar="H:P[,H:P]",
        help="Forward queries for other domains to these DNS servers. By default, they are "
        "refused.",
    ),
    click.option(
        "--datacenter",
        type=_label,
        default="dc1",
        show_default=True,
        metavar="NAME",
        help="The name of this site. Consul clients see it as the datacenter.",
    ),
    click.option(
        "--site",
        "sites",
        multiple=True,
        metavar="NAME=HOST:PORT",
        help="Watch another site, and fail over to its instances when no local instance is "
        "healthy. For a secured site, use NAME=@FILE, where FILE contains a connection "
        "string from 'waypost allow' at that site. Can be repeated.",
    ),
    click.option(
        "--domain",
        type=_domain,
        default="",
        metavar="NAME",
        help="An extra DNS domain to serve besides consul and waypost. With example.org, "
        "names look like orders.service.example.org.",
    ),
    click.option(
        "--keys-max",
        type=click.IntRange(1, 64 << 10),
        default=256,
        show_default=True,
        metavar="MIB",
        help="The memory limit of the key-value store, in MiB.",
    ),
    click.option(
        "--with",
        "apis",
        type=_with,
        default="",
        metavar="API[,API]",
        help="Also serve these APIs, for the clients of other registries. Choose from "
        f"{', '.join(extensions.apis())}.",
    ),
    click.option(
        "--without",
        type=_without,
        default="",
        metavar="API[,API]",
        help=f"Disable these APIs. Choose from {', '.join(OPTIONAL_APIS)}.",
    ),
    click.option(
        "--public-name",
        "public_names",
        type=_host_names,
        default="",
        metavar="NAME[,NAME]",
        help="Also accept HTTP requests for these host names, such as registry.example.com. "
        "IP addresses, names without a dot, and names that cannot be registered in "
        "public DNS are always accepted.",
    ),
    click.option(
        "--https-port",
        type=TLS_PORT,
        metavar="PORT",
        help="The port for HTTPS, which serves all HTTP APIs. Use 0 to pick a free port. "
        "[default: 8501 if the node is reachable from other machines and has a secret or "
        "certificate, otherwise disabled]",
    ),
    click.option(
        "--tls-cert",
        type=_FILE,
        metavar="FILE",
        help="The certificate chain for the TLS ports, used instead of a certificate issued "
        "by the registry. The file is reloaded when it changes.",
    ),
    click.option("--tls-key", type=_FILE, metavar="FILE", help="The private key for --tls-cert."),
    click.option(
        "--proxy-from",
        type=_networks,
        metavar="CIDR[,CIDR]",
        help="Trust the X-Forwarded-For and X-Forwarded-Proto headers from proxies in these "
        "networks.",
    ),
    click.option(
        "--limit",
        "limits",
        multiple=True,
        callback=_limits,
        metavar="NAME=N[,NAME=N]",
        help="Override the limits of each tenant. The write limit is per second. "
        f"[default: {_DEFAULT_LIMITS_TEXT}]",
    ),
    click.option(
        "--check-allow",
        type=_networks,
        metavar="CIDR[,CIDR]",
        help="The networks that health checks and reachability probes may connect to, or "
        "'none'. If other machines can reach this node, the source address of a "
        "registration is also allowed. Link-local addresses and cloud metadata services "
        "are always blocked.",
    ),
    click.option(
        "--check-scripts",
        is_flag=True,
        help="Run script health checks (Consul's Args, which need '--with consul') registered "
        "from this machine. In an open registry, this lets any local user run commands as the "
        "registry's user through the HTTP port. A secured registry accepts script checks only "
        "through its Unix socket.",
    ),
    click.option(
        "--shut-out",
        type=_items,
        default="",
        metavar="NAME[,NAME]",
        help="Refuse the writes of these identities, IP addresses or commands. Use the names "
        "shown in the error of a failed log entry.",
    ),
)

# The options under each heading of the help. The everyday options have none, and come first.
_HELP_GROUPS: Final = {
    "Cluster": "--name --cluster --learner --engine",
    "Notifications": "--notify-url-file",
    "Backups and repair": "--backup-dir --backup-every --accept-data-loss --shut-out",
    "Addresses and APIs": "--advertise --public-name --proxy-from --without",
    "Security": "--secret-file --secured --insecure --https-port --tls-cert --tls-key",
    "Health and limits": "--silent-hold --check-allow --check-scripts --limit --keys-max",
    "DNS": "--dns-port --dns-ttl --dns-forward --domain",
    "Other sites": "--datacenter --site",
    "Your own etcd": "--etcd --etcd-prefix --etcd-ca --etcd-cert --etcd-key --etcd-user "
    "--etcd-password-file",
}

# The options that each extension adds to `serve`, by the name of its API.
_EXTENSION_OPTIONS: Final[dict[str, Sequence[click.Option]]] = {
    name: extensions.load(name, api.options)
    for name, api in extensions.apis().items()
    if api.options
}


def with_extensions(command: click.Command) -> click.Command:
    """Add the options of the extensions to ``serve``, and group all options under headings."""
    assert isinstance(command, GroupedCommand)
    groups = dict(_HELP_GROUPS)
    # Needs("--a --b", "--x --y") means that --a and --b each require at least one of --x and --y.
    rules = [Needs("--check-scripts", "--with=consul")]

    for name, options in _EXTENSION_OPTIONS.items():
        command.params += options
        flags = " ".join(option.opts[-1] for option in options)
        groups[f"The {extensions.apis()[name].title} API"] = flags
        rules.append(Needs(flags, f"--with={name}"))

    # A certificate is useless without a TLS port. Either an option sets one, or --host or --cluster
    # lets other machines reach the node, which then opens the default TLS ports.
    tls_ports = " ".join(option.opts[-1] for option in command.params if option.type is TLS_PORT)
    command.groups = groups
    return with_rules(*rules, Needs("--tls-cert", f"{tls_ports} --host --cluster"))(command)


def api_arguments(
    *,
    dns_port: int,
    dns_ttl: dict[str, int],
    dns_forward: tuple[tuple[str, int], ...],
    datacenter: str,
    sites: tuple[str, ...],
    domain: str,
    keys_max: int,
    apis: set[str],
    without: set[str],
    tls_cert: str | None,
    tls_key: str | None,
    **others: Any,
) -> dict[str, Any]:
    """Convert the API options to keyword arguments of ``ServerConfig``."""
    domains = (domain, *DOMAINS) if domain else DOMAINS
    api_options: dict[str, Any] = {}
    for options in _EXTENSION_OPTIONS.values():
        for option in options:
            api_options[str(option.name)] = others.pop(str(option.name))

    default_ttl_s = dns_ttl.pop("", 0)  # The entries that remain are those of single services.
    return {
        "dns_port": None if "dns" in without else dns_port,
        "dns": DnsSettings(default_ttl_s, dns_ttl, dns_forward, domains, datacenter),
        "datacenter": datacenter,
        "sites": _sites(sites, datacenter),
        "keys_bytes_max": keys_max << 20,
        "apis": tuple(sorted(apis)),
        "api_options": api_options,
        "without": without,
        "tls_files": (tls_cert, tls_key) if tls_cert else None,
        **others,
    }


def _sites(given: tuple[str, ...], own_name: str) -> dict[str, str]:
    """Parse the ``--site`` values into a map from site name to connection string.

    A single value may list several sites, as in ``b=HOST,HOST,c=@FILE``. A table of sites in the
    configuration file is passed to this function in that form.
    """
    texts: list[str] = []
    for value in filter(None, given):
        texts += re.split(r",(?=[\w-]+=)", value)  # Split only at a comma that precedes NAME=.

    sites: dict[str, str] = {}
    for text in texts:
        try:
            name, address = _parse_site(text)
            _validate_site_name(name, own_name, earlier_names=sites)
            parse_connection_string(address)
        except (ValueError, Invalid, click.BadParameter) as error:
            raise click.BadParameter(str(error), param_hint="--site") from None

        sites[name] = address
    return sites


def _parse_site(text: str) -> tuple[str, str]:
    """Split NAME=ADDRESS into the lowercase name and the address."""
    name, _, address = text.partition("=")
    # "@" follows the token in a connection string, but a leading "@" introduces a file.
    has_token = "@" in name or ("@" in address and not address.startswith("@"))
    if has_token:
        raise ValueError(
            "A token on the command line is visible in 'ps'. Save the connection string to a file "
            "and use NAME=@FILE."
        )
    if not address:
        raise ValueError(
            "The address is missing. Use NAME=HOST:PORT or NAME=@FILE, as in b=10.2.0.1:8300."
        )
    return _label(name), address


def _validate_site_name(name: str, own_name: str, earlier_names: Collection[str]) -> None:
    """Raise ``ValueError`` if the name of a remote site is taken or reserved."""
    if name == own_name.lower():
        raise ValueError(
            f"{name!r} is the name of the local site. Use another name, or rename the local site "
            "with --datacenter."
        )
    if name in earlier_names:
        raise ValueError(
            f"Site {name!r} is listed twice. List it once and separate its nodes with commas."
        )
    if name in ("service", "node", "addr", "dc", "ns"):
        raise ValueError(f"{name!r} is reserved in DNS names. Choose another site name.")
