"""To which names a request may be sent: the guard against DNS rebinding.

A page of any site can have its own name point at this machine.  For the browser its requests are
then of the same origin: it reads the answers, and asks for no permission to write.  What gives such
a request away is its ``Host``, which is the name that the page came from.  So a request is answered
if its host is an address, a name that nobody can own in public DNS, or a name that is configured.

What is forwarded by a proxy (``X-Forwarded-Host``) is not looked at: any page may send it.
"""

import functools
import logging
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from starlette.types import Scope

from waypost._server.api.http_server.errors import UnknownHost

log = logging.getLogger("waypost.api.http")

PRIVATE_DOMAINS: Final = ("localhost", "local", "internal", "svc", "home.arpa", "test")
"""Nobody can register a name below these: RFC 6761, 6762 and 8375, ICANN's resolution of 2024 on
``internal``, and ``svc``, as Kubernetes writes the names of its services in short."""
_NO_TOP_LEVEL: Final = re.compile(r"(?!xn--)[a-z]*[0-9_-][a-z0-9_-]*")
_SIOCGIFADDR: Final = 0x8915
"""See netdevice(7)."""
_CACHE_MAX: Final = 1_024
_LOGGED_MAX: Final = 100


class Hosts:
    """The names that one registry has."""

    def __init__(self, names: Iterable[str] = (), domains: Iterable[str] = ()) -> None:
        """``names`` are taken as they are, and of ``domains`` every name below them."""
        self._names = frozenset(map(_bare, names))
        self._ends = tuple(f".{domain}" for domain in (*PRIVATE_DOMAINS, *domains))
        self._refused: set[bytes] = set()
        self._is_known = functools.lru_cache(_CACHE_MAX)(self._judge)

    def check(self, scope: Scope) -> None:
        """Raise ``UnknownHost`` for a request that was sent to a name that is not the registry's.

        A request without a host (HTTP/1.0) comes from no browser.
        """
        for name, value in scope["headers"]:
            if name == b"host" and not self._is_known(value):
                raise self._refusal(value)

    def _judge(self, host: bytes) -> bool:
        name = _bare(host.decode("latin-1"))
        return name in self._names or name.endswith(self._ends) or not _is_public(name)

    def _refusal(self, host: bytes) -> UnknownHost:
        name = _bare(host.decode("latin-1"))[:253]
        if host not in self._refused and len(self._refused) < _LOGGED_MAX:
            self._refused.add(host)
            log.warning(
                "a request was refused because it was sent to the host %r: if that is a name of "
                "this registry, start it with --public-name; if not, a page in somebody's browser "
                "may have tried to use the registry",
                name,
            )
        return UnknownHost(
            f"host: {name!r} is not known as a name of this registry: use its address, or start it "
            "with --public-name and that name. Without this check any web page could point its "
            "name here, and read and change what is registered",
            field="host",
        )


def names_of_this_machine() -> set[str]:
    """Its host name, and the names that its own table gives beside that.

    No resolver is asked: the operator of the network could answer with any name.
    """
    own = socket.gethostname().lower()
    names = {own}
    with suppress(OSError, UnicodeDecodeError):
        for line in Path("/etc/hosts").read_text("utf-8").lower().splitlines():
            words = line.partition("#")[0].split()[1:]
            if own in words:
                names.update(words)
    return names


def addresses_of_this_machine() -> set[str]:
    """One of each network interface, or none where the system does not tell as Linux does."""
    from fcntl import ioctl  # Windows has none

    found: set[str] = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, interface in socket.if_nameindex():
            with suppress(OSError):  # it has none
                result = ioctl(sock, _SIOCGIFADDR, interface.encode().ljust(40, b"\0"))
                found.add(socket.inet_ntoa(result[20:24]))
    return found


def _bare(host: str) -> str:
    """The name without its port; nothing useful is left of an IPv6 address, which is no name."""
    return host.strip().lower().partition(":")[0].rstrip(".")


def _is_public(name: str) -> bool:
    """Whether it can be owned in public DNS.

    Top-level domains are letters alone, or begin with ``xn--`` (RFC 3696, section 2): so addresses
    are none, and neither are the names of containers' networks, such as ``registry.shop_default``.
    """
    _, dot, last = name.rpartition(".")
    return bool(dot) and not _NO_TOP_LEVEL.fullmatch(last)
