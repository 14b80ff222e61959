"""Parse and format the connection strings that 'waypost allow' prints.

The following forms are accepted:

    wpt_...@10.0.0.1:8300,10.0.0.2:8300#f00d...    a token, addresses and a fingerprint
    wpt_...@10.0.0.1:8300/staging#f00d...          the same with a default namespace
    jwt:/run/token@10.0.0.1:8300#f00d...           a file with a JWT to log in with
    @/run/secrets/waypost                          a file that contains a connection string
    10.0.0.1:8300                                  addresses only

If the string has a fingerprint, the client uses TLS and connects only to nodes of that registry.
Without one, it sends its token only to loopback. Tokens are secret, so they never appear in a repr
or an error message. A typo can put a token anywhere, so no error quotes a malformed string.

A static address, such as ``static:orders=127.0.0.1:8001,127.0.0.1:8002,billing=127.0.0.1:8003``,
lists instances instead. Its client never connects to a registry, and serves them from its cache.
``$WAYPOST_OVERRIDE`` has the same syntax, and leaves the other services to the registry.
"""

import os
import re
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from waypost._base.connection_files import ADDRESS_VARIABLE, read_connection_file
from waypost._base.os.concealed import clearing_locals, conceal, reveal
from waypost._base.protocol.access.addresses import (
    ADDRESS_DEFAULT,
    PORT_DEFAULT,
    Address,
    parse_addresses,
)
from waypost._base.protocol.access.credentials import (
    fault_of_secret,
    is_random,
    note_real_host,
    quotable,
    validate_token,
    without_misplaced_secret,
)
from waypost._base.user_files import read_user_file
from waypost.errors import Invalid, Unavailable, WaypostError, redacted
from waypost.model import Instance, validate_instance, validate_namespace

STATIC: Final = "static:"
_ITEM: Final = re.compile(r"(?:(?P<service>[^=]+)=)?(?P<address>[^=/]+:\d+)")

_SCHEME: Final = "waypost://"
_JWT: Final = "jwt:"

# 'waypost allow' prints this before a connection string. The parser strips it, so that users can
# save the command's output to a file without editing it.
_VARIABLE: Final = "WAYPOST="

# The part of a generated secret that follows its prefix, such as `wpt_`.
_SECRET: Final = re.compile(r"(?<=wp[nst]_)\w+")

_WITH_NAMESPACE: Final = re.compile(r"(?P<addresses>.*[^/])/(?P<namespace>[\w-]{1,63})")
_FINGERPRINT: Final = re.compile(r"[0-9a-f]{32}")
_PATH: Final = re.compile(r"[/~\\]|\.\.?[/\\]|[A-Za-z]:[/\\]|\$\{?\w+\}?/")
_QUOTES: Final = ("'", '"')
_UNSET: Final = "Remove-Item Env:WAYPOST" if sys.platform == "win32" else "unset WAYPOST"


def is_static(text: str) -> bool:
    """Return True if the address is a static list of instances.

    ``static:8300`` is not such a list. It refers to a registry on a host named "static".
    """
    return text == STATIC or (text.startswith(STATIC) and "=" in text)


def parse_static(text: str, qualify: Callable[[str], str]) -> tuple[Instance, ...]:
    """Parse a static list, with or without its prefix. ``qualify`` returns a service's full name.

    An address without a service name belongs to the preceding service.
    """
    if "@" in text or "#" in text:
        raise Invalid(
            "The address mixes a 'static:' list with a connection string. Use only one of them.",
            field="address",
        )

    instances: list[Instance] = []
    service = ""
    for number, item in enumerate(re.findall(r"[^,;\s]+", text.removeprefix(STATIC)), 1):
        match = _ITEM.fullmatch(item)
        if match and match["service"]:
            service = match["service"]
        if match is None or not service:
            raise _invalid_entry(number, "does not have the form NAME=HOST:PORT")

        (address,) = parse_addresses(match["address"])
        try:
            instance = Instance(qualify(service), f"static-{number}", address.host, address.port)
            instances.append(validate_instance(instance))
        except Invalid as error:
            raise _invalid_entry(number, f"has an invalid {error.field or 'name'}") from None
    return tuple(instances)


def _invalid_entry(number: int, problem: str) -> Invalid:
    return Invalid(
        f"Entry {number} of the static list {problem}. Use a list such as "
        "'static:orders=127.0.0.1:8001,billing=127.0.0.1:8002'.",
        field="address",
    )


class ConnectionString(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    addresses: tuple[Address, ...]
    token: str = ""
    fingerprint: str = ""

    # The default namespace for the names of services, or "" if the string sets none.
    namespace: str = ""

    # The file with the JWT that the client exchanges for a token, or None.
    jwt_file: Path | None = None

    # The file from which the connection string was loaded, or None if it was passed directly.
    file: Path | None = None

    # A sentence for error messages if the string is the value of `$WAYPOST`, or else "".
    origin: str = ""

    @property
    def advice(self) -> str:
        """The end of the message of an error which shows that the string itself is wrong."""
        return _advice_for(self.origin)

    def __repr__(self) -> str:
        return f"ConnectionString({','.join(map(str, self.addresses))!r})"

    def __rich_repr__(self) -> list[tuple[str, object]]:
        """Replace msgspec's method, with which Rich would show every field."""
        return [("addresses", self.addresses)]

    def present(self) -> ConnectionString:
        """Return the up-to-date connection string.

        If the string was loaded from a file, read the file again, because the token may have been
        replaced.

        Raises:
            Unavailable: The file cannot be read or parsed.
        """
        if self.file is None:
            return self
        try:
            latest = parse_connection_string(f"@{self.file}")
        except Invalid as error:
            raise Unavailable(error.message) from None
        return msgspec.structs.replace(latest, origin=self.origin)


def parse_connection_string(text: str) -> ConnectionString:
    """Parse a connection string, or load it from a file if the text is ``@path``.

    Raises:
        Invalid: The string is malformed, or the file cannot be read.
        Unauthenticated: The token is truncated or mistyped.
    """
    # Keep the token out of the local variables that a traceback may show.
    text = conceal(text)
    with naming_variable(text) as origin, clearing_locals():
        return msgspec.structs.replace(_load(reveal(text).strip()), origin=origin)


@contextmanager
def naming_variable(text: str) -> Generator[str]:
    """Yield the origin of a concealed address, and add advice to the errors of the block."""
    origin = _origin_of(reveal(text).strip())
    try:
        yield origin
    except WaypostError as error:
        add_advice(error, _advice_for(origin))
        raise


def _origin_of(text: str) -> str:
    # Commands and hooks pass the variable's value as an argument, so only a comparison finds it.
    if not text or text != os.environ.get(ADDRESS_VARIABLE, "").strip():
        return ""

    origin = "The address comes from $WAYPOST."
    is_bare_name = re.fullmatch(r"\w[\w./-]*", text) is not None
    return f"{origin} For a file, set WAYPOST=@FILE." if is_bare_name else origin


def _advice_for(origin: str) -> str:
    return origin and f"{origin} Correct the variable, or run '{_UNSET}' to use {ADDRESS_DEFAULT}."


def add_advice(error: WaypostError, advice: str) -> None:
    """Append a connection string's advice to an error, unless the error already has it."""
    if advice not in error.message:
        error.message = f"{error.message.removesuffix('.')}. {advice}"
        error.args = (error.message,)


def _is_file_name(text: str) -> bool:
    """Return True if an address is a path, or the name of a file that has credentials."""
    if _PATH.match(text):
        return True

    # A host may have the name of an unrelated file, so the content decides.
    try:
        content = read_user_file(text).strip() if Path(text).is_file() else ""
    except OSError:
        return False
    is_one_word = len(content.split()) == 1
    return is_one_word and (content.startswith((_VARIABLE, _JWT)) or may_have_token(content))


def _load(text: str) -> ConnectionString:
    if text.startswith(_QUOTES) or text.endswith(_QUOTES):
        raise Invalid("The address includes quotation marks. Remove them.", field="address")
    if not text.startswith("@"):
        if _is_file_name(text):
            raise Invalid(
                "The address is the path of a file. Put '@' before the full path, as in "
                "WAYPOST=@$HOME/orders.token.",
                field="address",
            )
        return _parse(text.removeprefix(_VARIABLE))

    file = Path(text[1:])
    try:
        content = read_connection_file(str(file)).strip().removeprefix(_VARIABLE)
    except OSError as error:
        why = error.strerror
        fix = "It should contain the connection string printed by 'waypost allow'."
        if text.startswith("@/proc/"):
            fix = (
                "This process has lost the private file of 'waypost run'. Save the token in a file "
                "that it can read, and set WAYPOST=@FILE."
            )
        elif "~" in file.parts:
            fix = "A shell does not expand '~' after '@'. Write $HOME or the full path instead."
        shown = quotable_path(file)
        raise Invalid(f"The file {shown} cannot be read ({why}). {fix}", field="address") from None

    if not content:
        raise Invalid(
            f"The file {file} is empty. Save the connection string from 'waypost allow' in it.",
            field="address",
        )
    return msgspec.structs.replace(_parse(content), file=file)


def quotable_path(file: Path) -> str:
    """Return a path from a connection string for an error. One that exists is not a secret."""
    if os.path.lexists(file):
        return str(file)
    if file.parent.name and os.path.lexists(file.parent):
        return str(file.parent / quotable(file.name))
    return quotable(str(file))


def connection_text(
    token: str, addresses: Iterable[object], fingerprint: str, namespace: str = ""
) -> str:
    """Format a connection string, omitting the parts that are empty."""
    hosts = ",".join(map(str, addresses))
    path = f"/{namespace}" if namespace else ""
    text = f"{token}@{hosts}{path}#{fingerprint}"
    return text.removeprefix("@").removesuffix("#")


def without_token(text: str) -> str:
    """Return a connection string with its secrets removed, so that it is safe to display."""
    if text.startswith("@"):
        return without_misplaced_secret(redacted(text))

    after_credential = text.rpartition("@")[2]
    addresses = after_credential.partition("#")[0]
    # A user-supplied token may have been written in the place of an address.
    return redacted(re.sub(r"[^\s,/='\"]+", _hidden_if_random, addresses))


def _hidden_if_random(word: re.Match[str]) -> str:
    return "..." if is_random(word[0]) else word[0]


def may_have_token(text: str) -> bool:
    """Return True if a connection string, even a malformed one, appears to contain a token."""
    if text.startswith(_JWT):
        return False

    # Apart from the fingerprint, ``without_token`` removes only what may be a secret.
    without_fingerprint = text.partition("#")[0]
    return without_token(text) != without_fingerprint


def _split_credential(text: str) -> tuple[str, Path | None, str]:
    """Return the token, the JWT file, and the text that follows them."""
    credential, at, rest = text.removeprefix(_SCHEME).rpartition("@")
    if credential.startswith(_JWT):
        return "", Path(credential.removeprefix(_JWT)), rest

    if "://" in credential:
        raise Invalid(
            "The connection string starts with a scheme such as https://. Remove it, and use the "
            f"registry's native port ({PORT_DEFAULT} by default).",
            field="address",
        )
    if "@" in credential:
        raise Invalid(
            "The connection string has more than one '@'. Use the form "
            "'TOKEN@HOST:PORT#FINGERPRINT'.",
            field="address",
        )
    if at:
        try:
            validate_token(credential)
        except Invalid:
            raise Invalid(
                f"The token before '@' {fault_of_secret(credential)}. Use the connection string "
                "printed by 'waypost allow'.",
                field="token",
            ) from None
        return credential, None, rest

    if _SECRET.search(rest) or is_random(rest.partition("#")[0]):
        raise Invalid(
            "The connection string has a token but no address. Copy the entire string, which has "
            "the form 'TOKEN@HOST:PORT#FINGERPRINT'.",
            field="address",
        )
    return "", None, text  # Any scheme may stay, because the parser of the addresses accepts it.


def _parse(text: str) -> ConnectionString:
    if is_static(text):
        raise Invalid(
            "A 'static:' address lists instances, but this operation requires a registry. Use "
            "the registry's 'host:port'.",
            field="address",
        )

    token, jwt_file, rest = _split_credential(text)
    addresses, mark, fingerprint = rest.partition("#")
    if mark and not _FINGERPRINT.fullmatch(fingerprint):
        raise Invalid(
            "The registry fingerprint after '#' must have 32 hexadecimal digits. Copy the entire "
            "connection string.",
            field="address",
        )
    if jwt_file is not None and not fingerprint:
        raise Invalid(
            "A JWT is sent only to a verified registry. Append '#' and the fingerprint that "
            "'waypost trust add' printed.",
            field="address",
        )

    namespace = ""
    # A misplaced secret stays in the addresses, whose parser refuses it without quoting it.
    match = _WITH_NAMESPACE.fullmatch(addresses)
    if match and not is_random(match["namespace"]):
        addresses, namespace = match.groups()

    parsed = parse_addresses(addresses)
    if token:
        for address in parsed:
            note_real_host(address.host)

    try:
        namespace = namespace and validate_namespace(namespace)
    except Invalid:
        raise Invalid(
            "The text after '/' is not a valid namespace. Copy the entire connection string.",
            field="namespace",
        ) from None

    return ConnectionString(
        addresses=parsed,
        namespace=namespace,
        token=token,
        fingerprint=fingerprint,
        jwt_file=jwt_file,
    )
