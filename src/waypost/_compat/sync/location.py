"""Parsing of registry URLs, which specify the addresses, credentials and name of a registry."""

import re
import ssl
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

import msgspec

from waypost._base.net.host_port import join_host_port, parse_host_port, split_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.net.tls import clean_copy, verifying_context
from waypost._base.protocol.access.credentials import without_misplaced_secret
from waypost._base.user_files import read_user_file
from waypost._compat.sync.entries import digest
from waypost.errors import Invalid, none_of


class _BackendType(NamedTuple):
    default_port: int
    options: tuple[str, ...]


# The URL options that concern the security of the connection.
_ACCESS: Final = ("tls", "ca", "cert", "key", "insecure")

# The default port and the backend-specific URL options of each backend. All backends also accept
# the `name` and `token-file` options.
BACKENDS: Final[dict[str, _BackendType]] = {
    "consul": _BackendType(8500, (*_ACCESS, "dc")),
    "etcd": _BackendType(2379, (*_ACCESS, "layout")),
    "eureka": _BackendType(8761, _ACCESS),
    "kubernetes": _BackendType(6443, ("ca", "cert", "key", "context", "port", "flat")),
    "nacos": _BackendType(8848, (*_ACCESS, "namespace", "groups")),
    "waypost": _BackendType(8300, ()),
    "zookeeper": _BackendType(2181, (*_ACCESS, "layout")),
}

# The URL options that select which instances are synced, with their default values.
_SCOPE: Final = {
    "dc": "",
    "namespace": "public",
    "groups": "DEFAULT_GROUP",
    "context": "",
    "layout": "grpc",
    "port": "",
}

_URL: Final = re.compile(r"(\w+)://([^/?]*)([^?]*)\??(.*)")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]{0,99}")


class Location(msgspec.Struct, frozen=True):
    """A parsed registry URL. Use ``parse_location`` to create one."""

    backend_type: str
    # The `host:port` of each server. Empty if the addresses come from a file or the environment.
    addresses: tuple[str, ...]
    path: str
    options: dict[str, str]

    @property
    def name(self) -> str:
        """The registry's name, which is recorded in the metadata of synced instances.

        Unless the ``name`` option sets it, the name consists of the type, the lowest address, the
        path, and the options in ``_SCOPE`` that differ from their defaults.
        """
        if "name" in self.options:
            return self.options["name"]

        parts = [self.backend_type, min(self.addresses, default=""), self.path.strip("/")]
        scope = {key: text for key, text in self.options.items() if text != _SCOPE.get(key)}
        # A ZooKeeper path can have only one layout, so the layout is not needed to make the name
        # unique.
        if self.backend_type == "zookeeper":
            scope.pop("layout", None)

        parts += [scope.get(key, "") for key in _SCOPE]

        distinct_parts = dict.fromkeys(part for part in parts if part)
        name = "-".join(distinct_parts).replace("localhost:", "127.0.0.1:")
        name = re.sub(r"[^A-Za-z0-9._:-]", "_", name)
        # A long name is cut to 64 characters, of which the last 16 are its hash.
        return name if len(name) <= 64 else f"{name[:47]}-{digest(name)}"

    @property
    def has_tls(self) -> bool:
        options = self.options
        return options.get("tls") == "true" or "ca" in options or "cert" in options

    @property
    def urls(self) -> tuple[str, ...]:
        scheme = "https" if self.has_tls else "http"
        return tuple(f"{scheme}://{address}" for address in self.addresses)

    def token(self) -> str:
        """Read the token file. The token is not cached, so it can be rotated without a restart."""
        if "token-file" not in self.options:
            return ""
        file = self.options["token-file"]

        try:
            token = read_user_file(file).strip()
        except OSError as error:
            error.filename = without_misplaced_secret(file)
            raise

        if not token or not token.isprintable():
            raise Invalid(
                f"The token file {file} must contain exactly one line.", field="token-file"
            )
        return token

    def login(self) -> tuple[str, str]:
        """Return the username and password from the token file, or two empty strings."""
        user, colon, password = self.token().partition(":")
        if user and not colon:
            raise Invalid(
                f"The token file for {self.backend_type} must contain USER:PASSWORD.",
                field="token-file",
            )
        return user, password

    def tls_context(self) -> ssl.SSLContext:
        try:
            context = verifying_context(self.options.get("ca"))
            with (
                clean_copy(self.options.get("cert")) as cert,
                clean_copy(self.options.get("key")) as key,
            ):
                if cert:
                    context.load_cert_chain(cert, key)
        except OSError as error:
            raise Invalid(
                f"The ca, cert and key options must refer to PEM files: {error}", field="ca"
            ) from None
        return context

    def layout(self, *layouts: str) -> str:
        """Return the ``layout`` option, which is one of ``layouts`` and defaults to the first."""
        layout = self.options.get("layout", layouts[0])
        if layout not in layouts:
            raise Invalid(f"Unknown layout: {none_of(layout, layouts)}", field="layout")
        return layout


def parse_location(url: str, token_file: str | None = None, ca: str | None = None) -> Location:
    """Parse ``scheme://host:port,host:port/path?option=value``, or raise ``Invalid``."""
    match = _URL.fullmatch(url)
    if match is None:
        raise Invalid(
            "The registry URL is malformed. Use a URL such as consul://127.0.0.1:8500.", field="url"
        )
    if "@" in url.partition("?")[0]:
        raise Invalid(
            "Credentials in the URL would be visible in 'ps'. Use a token file instead.",
            field="url",
        )

    backend_type, hosts, path, query = match.groups()
    if backend_type not in BACKENDS:
        raise Invalid(f"Unknown URL scheme: {none_of(backend_type, BACKENDS)}", field="scheme")

    port, own_options = BACKENDS[backend_type]
    pairs = parse_qsl(query, keep_blank_values=True)
    if token_file:
        pairs.append(("token-file", token_file))
    if ca:
        pairs.append(("ca", ca))
    options = _validate_options(pairs, backend_type)

    if not hosts and backend_type not in ("kubernetes", "waypost"):
        hosts = "127.0.0.1"
    addresses = tuple(_address(host, port) for host in hosts.split(",")) if hosts else ()
    location = Location(backend_type, addresses, path.rstrip("/"), options)

    if location.has_tls:
        location.tls_context()  # This raises ``Invalid`` now if a PEM file is unusable.

    is_in_clear = location.token() and "tls" in own_options and not location.has_tls
    is_local = all(is_loopback(split_host_port(address)[0]) for address in addresses)
    if is_in_clear and not is_local and options.get("insecure") != "true":
        raise Invalid(
            f"The token would be sent to {hosts} in plaintext. Provide a CA or add ?tls=true to "
            "the URL. If you trust the network, add ?insecure=true instead.",
            field="token-file",
        )
    return location


def _validate_options(pairs: list[tuple[str, str]], backend_type: str) -> dict[str, str]:
    known = ("name", "token-file", *BACKENDS[backend_type].options)
    options = dict(pairs)

    for key, value in pairs:
        if key not in known:
            raise Invalid(f"Unknown {backend_type} option: {none_of(key, known)}", field=key)
        if value != options[key]:
            raise Invalid(f"The option {key} has two values. Remove one.", field=key)
        if key == "key" and "cert" not in options:
            raise Invalid("The option key has no effect without cert. Add cert=FILE.", field=key)
        if key in ("tls", "insecure", "flat") and value not in ("true", "false"):
            raise Invalid(f"The option must be {key}=true or {key}=false.", field=key)
        if key == "name" and not _NAME.fullmatch(value):
            raise Invalid(
                "The name must have 1 to 100 letters, digits, '.', '_', ':' or '-', and "
                "start with a letter or digit.",
                field=key,
            )
    return options


def _address(text: str, usual_port: int) -> str:
    try:
        return join_host_port(*parse_host_port(text, usual_port))
    except ValueError:
        raise Invalid(
            "Each server in the URL must be host:port, with a port of at most 65535.", field="url"
        ) from None
