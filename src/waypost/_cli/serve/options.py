"""The options of ``waypost serve`` for its doors and for an etcd, and the types of their values.

The names of the doors' options are those of ``Server``'s arguments.
"""

import ipaddress
import re
from pathlib import Path
from typing import Any, Final

import click

from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.host_port import parse_host_port
from waypost._server.api.dns.settings import DOMAINS, TTL_S_MAX, DnsSettings
from waypost._server.config import NATIVE_PORT, OPTIONAL_APIS
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.registry.auth.limits import Limits
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost.errors import Invalid, did_you_mean, none_of
from waypost.model import validate_service

DNS_PORT: Final = 8600
PORT: Final = click.IntRange(0, 65_535)
_LABEL: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_.])?")
_FILE: Final = click.Path(exists=True, dir_okay=False)


def read_address(text: str) -> tuple[str, int]:
    """Read ``host:port``."""
    try:
        return parse_host_port(text)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not an address: give host and port, as in 10.0.0.1:{NATIVE_PORT}"
        ) from None


def _apis(text: str) -> set[str]:
    closed = set(filter(None, text.split(",")))
    if unknown := sorted(closed.difference(OPTIONAL_APIS)):
        raise click.BadParameter(
            f"there is no door {unknown[0]!r}: choose from {', '.join(OPTIONAL_APIS)}"
            + did_you_mean(unknown[0], OPTIONAL_APIS)
        )
    return closed


def _host_names(text: str) -> list[str]:
    names = list(filter(None, text.split(",")))
    for name in names:
        if not _HOST_NAME.fullmatch(name):
            raise click.BadParameter(
                f"{name!r} is not a host name: give it without scheme and port, as in "
                "registry.example.com"
            )
    return names


def _networks(text: str) -> list[str]:
    networks = [] if text == "none" else text.split(",")
    try:
        AllowedAddresses(networks)
    except Invalid as error:
        raise click.BadParameter(error.message.removeprefix("check-allow: ")) from None
    return networks


def _limits(_context: click.Context, _option: click.Parameter, items: tuple[str, ...]) -> Limits:
    limits: dict[str, int] = {}
    for item in filter(None, ",".join(items).split(",")):
        name, _, number = item.partition("=")
        if name not in Limits.__struct_fields__:
            raise click.BadParameter(none_of(name, Limits.__struct_fields__))
        if not number.isdecimal() or not 0 < int(number) < 1 << 53:
            raise click.BadParameter(f"{item!r} has no whole number above 0, as {name}=50000 has")
        limits[name] = int(number)
    return Limits(**limits)


def _ttls(text: str) -> dict[str, int]:
    """Read TTLs by service; that of all others is at the empty name."""
    ttls: dict[str, int] = {}
    for item in filter(None, text.split(",")):
        service, named, seconds = item.rpartition("=")
        if not seconds.isdecimal() or int(seconds) > TTL_S_MAX:
            raise click.BadParameter(
                f"{item!r} is not a number of whole seconds, 0 to {TTL_S_MAX}, or one for a "
                "service: as in 5 or orders=5"
            )
        try:
            ttls[validate_service(service) if named else ""] = int(seconds)
        except Invalid as error:
            raise click.BadParameter(error.message) from None
    return ttls


def _dns_servers(text: str) -> tuple[tuple[str, int], ...]:
    return tuple(_dns_server(item) for item in filter(None, text.split(",")))


def _dns_server(text: str) -> tuple[str, int]:
    """Read the address of another DNS server: port 53 if it names none."""
    try:
        host, port = parse_host_port(text, 53)
        return str(ipaddress.ip_address(host)), port
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not the address of a DNS server: give its IP address and port, as in "
            "10.0.0.2:53"
        ) from None


def _label(text: str) -> str:
    """Read a DNS label."""
    return _labels(text, 1)


def _domain(text: str) -> str:
    return _labels(text.strip("."), 8) if text else ""


def _labels(text: str, most: int) -> str:
    labels = text.split(".")
    if len(labels) > most or not all(map(_LABEL.fullmatch, labels)):
        raise click.BadParameter(
            f"{text!r} cannot stand in a DNS name: use letters, digits and inner hyphens"
            + (" between dots" if most > 1 else "")
        )
    return text.lower()


API_OPTIONS: Final = (
    click.option(
        "--dns-port",
        type=PORT,
        default=DNS_PORT,
        show_default=True,
        help="DNS, by UDP and TCP; 0 takes a free port.",
    ),
    click.option(
        "--dns-ttl",
        type=_ttls,
        default="0",
        metavar="S[,SERVICE=S]",
        help="How long DNS answers may be kept, in seconds.",
    ),
    click.option(
        "--dns-forward",
        type=_dns_servers,
        default="",
        metavar="H:P[,H:P]",
        help="Ask these DNS servers for all other names; without it they are refused.",
    ),
    click.option(
        "--datacenter",
        type=_label,
        default="dc1",
        show_default=True,
        metavar="NAME",
        help="The name of this site, which Consul's clients call a datacenter.",
    ),
    click.option(
        "--site",
        "sites",
        multiple=True,
        metavar="NAME=HOST:PORT",
        help="Watch another site, and use its instances when none here is healthy; repeatable. For "
        "a secured site, NAME=@FILE with the line that 'waypost allow' printed there.",
    ),
    click.option(
        "--domain",
        type=_domain,
        default="",
        metavar="NAME",
        help="A domain of your own for DNS names, beside consul and waypost, as in "
        "orders.service.example.org.",
    ),
    click.option(
        "--agents-domain",
        type=_domain,
        default="",
        metavar="NAME",
        help="Your domain, for the names of agents and MCP servers that bring none.  [default: "
        "waypost.internal]",
    ),
    click.option(
        "--keys-max",
        type=click.IntRange(1, 64 << 10),
        default=256,
        show_default=True,
        metavar="MIB",
        help="What the keys of Consul's KV may take in memory, in MiB.",
    ),
    click.option(
        "--without",
        type=_apis,
        default="",
        metavar="API[,API]",
        help="Leave these doors closed; see docs/apis.",
    ),
    click.option(
        "--public-name",
        "public_names",
        type=_host_names,
        default="",
        metavar="NAME[,NAME]",
        help="Answer HTTP requests that are sent to these host names too, such as "
        "registry.example.com. Addresses, names without a dot, and those that nobody can own in "
        "public DNS need no mention.",
    ),
    click.option(
        "--https-port",
        type=PORT,
        metavar="PORT",
        help="HTTP by TLS, with all its doors; 0 takes a free port.  [default: 8501 where other "
        "machines reach a node that has a secret or a certificate, and else closed]",
    ),
    click.option(
        "--xds-tls-port",
        type=PORT,
        metavar="PORT",
        help="xDS by TLS; 0 takes a free port.  [default: with --xds-port, 8503 where HTTPS is "
        "open by default]",
    ),
    click.option(
        "--tls-cert",
        type=_FILE,
        metavar="FILE",
        help="Your own certificate for HTTPS and xDS, with those that vouch for it, instead of one "
        "that this registry signs.  A changed file is read again.",
    ),
    click.option("--tls-key", type=_FILE, metavar="FILE", help="The key of that certificate."),
    click.option(
        "--dns-tls-port",
        type=PORT,
        metavar="PORT",
        help="DNS over TLS, usually 853.  Closed unless given.",
    ),
    click.option(
        "--client-ca",
        type=_FILE,
        metavar="FILE",
        help="Also take xDS clients with a certificate of this authority; see 'waypost allow "
        "--certificate-name'.",
    ),
    click.option(
        "--proxy-from",
        type=_networks,
        metavar="CIDR[,CIDR]",
        help="Believe X-Forwarded-For and X-Forwarded-Proto of proxies in these networks.",
    ),
    click.option(
        "--limit",
        "limits",
        multiple=True,
        callback=_limits,
        metavar="WHAT=N[,WHAT=N]",
        help="What each identity may have; writes are per second.  [default: "
        + repr(Limits()).removeprefix("Limits(").replace(")", "]"),
    ),
    click.option(
        "--xds-port",
        type=PORT,
        metavar="PORT",
        help="Speak xDS to gRPC and Envoy on this port, usually 8502; 0 takes a free port. Closed "
        "unless given. Needs the packages grpcio and xds-protos.",
    ),
    click.option(
        "--check-allow",
        type=_networks,
        metavar="CIDR[,CIDR]",
        help="Where health checks and tests of addresses may connect to: these networks, or none. "
        "Beyond loopback, the address that a registration came from is allowed, too. Never "
        "link-local addresses and metadata services of clouds.",
    ),
    click.option(
        "--check-scripts",
        is_flag=True,
        help="Run the health checks' programs (Consul's Args) that programs on this machine "
        "register. In an open registry, whoever reaches the HTTP port from this machine can then "
        "run anything as the registry's user; a secured one takes them only by its unix socket.",
    ),
)
ETCD_OPTIONS: Final = (
    click.option(
        "--etcd",
        metavar="URL[,URL]",
        help="Keep everything in this etcd; any number of nodes without a disk may do so.",
    ),
    click.option(
        "--etcd-prefix",
        default="/waypost",
        show_default=True,
        help="The prefix of all its keys; two registries need two.",
    ),
    click.option("--etcd-ca", type=_FILE, help="The certificates that sign etcd's."),
    click.option("--etcd-cert", type=_FILE, help="This node's certificate for etcd."),
    click.option("--etcd-key", type=_FILE, help="The key of that certificate."),
    click.option("--etcd-user", help="The user of etcd to be."),
    click.option(
        "--etcd-password-file",
        type=_FILE,
        help="A file whose first line is that user's password.",
    ),
)


def api_arguments(
    *,
    dns_port: int,
    dns_ttl: dict[str, int],
    dns_forward: tuple[tuple[str, int], ...],
    datacenter: str,
    sites: tuple[str, ...],
    domain: str,
    keys_max: int,
    without: set[str],
    tls_cert: str | None,
    tls_key: str | None,
    **others: Any,
) -> dict[str, Any]:
    """Convert the API options to keyword arguments of ``ServerConfig``."""
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("a certificate has a key: give --tls-cert and --tls-key")
    domains = (domain, *DOMAINS) if domain else DOMAINS
    return {
        "dns_port": None if "dns" in without else dns_port,
        "dns": DnsSettings(dns_ttl.pop("", 0), dns_ttl, dns_forward, domains, datacenter),
        "datacenter": datacenter,
        "sites": _sites(sites, datacenter),
        "keys_bytes_max": keys_max << 20,
        "without": without,
        "tls_files": (tls_cert, tls_key) if tls_cert else None,
        **others,
    }


def _sites(given: tuple[str, ...], own_name: str) -> dict[str, str]:
    """Read ``b=HOST,HOST,c=@FILE``, as which a table in the configuration file arrives, too."""
    sites: dict[str, str] = {}
    for text in (each for option in given if option for each in re.split(r",(?=[\w-]+=)", option)):
        name, _, address = text.partition("=")
        try:
            if "@" in name or ("@" in address[1:] and not address.startswith("@")):
                raise ValueError(
                    "'ps' would show the token: put the line into a file, and give NAME=@FILE"
                )
            if not address:
                raise ValueError("give NAME=HOST:PORT or NAME=@FILE, as in b=10.2.0.1:8300")
            name = _label(name).lower()
            if name == own_name.lower():
                raise ValueError(
                    f"{name!r} is this site: rename one of them, this one with --datacenter"
                )
            if name in sites:
                raise ValueError(f"{name!r} is given twice: separate its nodes by commas")
            if name in ("service", "node", "addr", "dc", "ns"):
                raise ValueError(f"{name!r} has a meaning in DNS names: choose another name")
            parse_connection_string(address)
        except (ValueError, Invalid, click.BadParameter) as error:
            raise click.BadParameter(str(error), param_hint="--site") from None
        sites[name] = address
    return sites


def etcd_settings(
    *, etcd: str | None, etcd_prefix: str, is_member: bool, **access: str | None
) -> EtcdSettings:
    """Where the etcd is, and how to get in.

    Without endpoints it is how a member of a cluster gets into an etcd, if the cluster goes there.
    """
    password_file = access.pop("etcd_password_file")
    if any((*access.values(), password_file)) and not (etcd or is_member):
        raise click.UsageError(
            "these options are about an etcd: add --etcd URL, or --data-dir for a member of a "
            "cluster that may go there"
        )
    if access["etcd_user"] and not password_file:
        raise click.UsageError("--etcd-user has a password: add --etcd-password-file")
    lines = Path(password_file).read_text().splitlines() if password_file else []
    return EtcdSettings(
        endpoints=tuple(etcd.split(",")) if etcd else (),
        prefix=etcd_prefix,
        password=lines[0] if lines else "",
        **{name.removeprefix("etcd_"): value or "" for name, value in access.items()},
    )
