"""Check the Host header to protect against DNS rebinding.

Any website can point its own domain at this machine. The browser then treats the site's requests to
the registry as same-origin, so the page can read and write freely. Such requests still carry the
site's domain in ``Host``. A request is therefore only accepted if its host is an IP address, a name
that cannot be registered in public DNS, or a configured name.

A request that gets permissions because of where it comes from must pass the stricter test
``is_fixed``. A private name is not enough for it, because a tenant decides where names such as
``NAME.service.consul`` and ``NAME.svc`` point.

``X-Forwarded-Host`` is ignored, because any page can set it.
"""

import functools
import logging
import re
import socket
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final
lazy import fcntl

from waypost._base.net.host_names import routed_address
from waypost._base.net.ip import is_loopback, read_address
from waypost._server.api.http_server.errors import UnknownHost

if sys.platform != "linux":
    lazy import psutil

log = logging.getLogger("waypost.api.http")

# Domains under which names cannot be registered publicly. The sources are RFC 6761, 6762 and 8375,
# and ICANN's 2024 resolution on `internal`. Kubernetes uses `svc` in short service names.
PRIVATE_DOMAINS: Final = ("localhost", "local", "internal", "svc", "home.arpa", "test")

# A label that has a digit, "_" or "-", such as "1" or "shop_default".
_PRIVATE_LABEL: Final = re.compile(r"[a-z]*[0-9_-][a-z0-9_-]*")

# The ioctl that returns an interface's IPv4 address. See netdevice(7).
_SIOCGIFADDR: Final = 0x8915
_IFREQ_BYTES: Final = 40

# The position of the IPv4 address in the ioctl's `struct ifreq`.
_IFREQ_ADDRESS: Final = slice(20, 24)

# The maximum number of Host header values whose check result is cached. Clients can send arbitrary
# values, so the cache must be bounded.
_CACHE_MAX: Final = 1_024

# The maximum number of distinct rejected host names to log. The limit prevents an attacker from
# flooding the log.
_LOGGED_MAX: Final = 100


class Hosts:
    """The host names under which the registry accepts requests."""

    def __init__(self, names: Iterable[str] = (), domains: Iterable[str] = ()) -> None:
        """Allow exactly the given ``names``, and every subdomain of ``domains``."""
        self._names = frozenset(map(_bare, names))
        self._suffixes = tuple(f".{domain}" for domain in (*PRIVATE_DOMAINS, *domains))
        self._refused: set[str] = set()  # The rejected hosts that have been logged.
        self._is_known = functools.lru_cache(_CACHE_MAX)(self._is_allowed)

    def check(self, headers: Mapping[str, str]) -> None:
        """Raise ``UnknownHost`` if the request's Host header is not allowed.

        Requests without a Host header (HTTP/1.0) are allowed, because browsers always send one.
        """
        host = headers.get("host", "")
        if not self._is_known(host):
            raise self._refusal(host)

    def is_fixed(self, headers: Mapping[str, str]) -> bool:
        """Return True if the Host header is absent, localhost, an IP address or a configured name.

        Other names without a dot do not count, because a resolver adds its search domains.
        """
        host = headers.get("host", "")
        name = _bare(host)
        # No DNS name starts with the bracket of an IPv6 address.
        is_address = name.startswith("[") or read_address(name) is not None
        is_fixed_name = name in ("", "localhost") or name in self._names
        is_repeated = "," in host
        return not is_repeated and (is_address or is_fixed_name)

    def _is_allowed(self, hosts: str) -> bool:
        """Check a Host header, whose values are joined with commas if it was repeated."""
        for name in map(_bare, hosts.split(",")):
            is_known = name in self._names or name.endswith(self._suffixes)
            if not is_known and _is_public(name):
                return False
        return True

    def _refusal(self, host: str) -> UnknownHost:
        name = _bare(host)[:253]  # No DNS name is longer.
        if host not in self._refused and len(self._refused) < _LOGGED_MAX:
            self._refused.add(host)
            log.warning(
                "Rejected a request for the unknown host %r. If this name belongs to the "
                "registry, start the server with --public-name. Otherwise, a web page may have "
                "attempted a DNS rebinding attack.",
                name,
            )

        return UnknownHost(
            f"The host {name!r} is not a known name of this registry. Use the registry's IP "
            "address, or start the server with --public-name and this name. This check keeps web "
            "pages from accessing the registry through DNS rebinding.",
            field="host",
        )


def names_of_this_machine() -> set[str]:
    """Return this machine's host name and its aliases from /etc/hosts.

    DNS is not queried, because the network's operator could return any name.
    """
    own = socket.gethostname().lower()
    names = {own}
    with suppress(OSError, UnicodeDecodeError):
        for line in Path("/etc/hosts").read_text("utf-8").lower().splitlines():
            entry, _, _comment = line.partition("#")
            aliases = entry.split()[1:]  # The first word is the address.
            if own in aliases:
                names.update(aliases)
    return names


def addresses_of_this_machine() -> set[str]:
    """Return the IPv4 address of each network interface."""
    if sys.platform != "linux":
        addresses = chain.from_iterable(psutil.net_if_addrs().values())
        return {address.address for address in addresses if address.family == socket.AF_INET}

    own_addresses: set[str] = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, interface in socket.if_nameindex():
            with suppress(OSError):  # Skip interfaces that have no IPv4 address.
                ifreq = interface.encode().ljust(_IFREQ_BYTES, b"\0")
                result = fcntl.ioctl(sock, _SIOCGIFADDR, ifreq)
                own_addresses.add(socket.inet_ntoa(result[_IFREQ_ADDRESS]))
    return own_addresses


def main_address_of_this_machine() -> str:
    """Return the IPv4 address of the default route or of the only interface, or "" if unclear."""
    if address := routed_address("ipv4"):
        return address
    addresses = [own for own in addresses_of_this_machine() if not is_loopback(own)]
    return addresses[0] if len(addresses) == 1 else ""


def _bare(host: str) -> str:
    """Return the lowercase host name without its port and trailing dot.

    An IPv6 address is truncated at its first colon. This is harmless, because the truncated text is
    not a public DNS name, so the Host check still accepts it.
    """
    return host.strip().lower().partition(":")[0].rstrip(".")


def _is_public(name: str) -> bool:
    """Return True if the name could be registered in public DNS.

    A top-level domain consists only of letters or starts with ``xn--`` (RFC 3696, section 2). IP
    addresses and container network names such as ``registry.shop_default`` are therefore not
    public.
    """
    _, dot, last = name.rpartition(".")
    may_be_top_level = last.startswith("xn--") or not _PRIVATE_LABEL.fullmatch(last)
    return bool(dot) and may_be_top_level
