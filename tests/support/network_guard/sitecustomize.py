"""Block network traffic that would leave this machine, and log each attempt.

``plugin.py`` installs the guard in the test process and puts this directory on
``PYTHONPATH``, so every Python subprocess installs it at startup. A test fails if the log has
entries, even if the code under test caught the error.

The guard covers the ``socket`` module and uvloop. It cannot see programs in other languages or
libraries with their own networking, such as grpcio. It imports little, because some tests check
which modules a program loads.
"""

import _socket
import errno
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

LOG_VARIABLE = "NETWORK_GUARD_LOG"
"""Path of the log. The guard is off in a process that starts without this variable."""
NAMESPACE_VARIABLE = "NETWORK_GUARD_NAMESPACE"
"""The network namespace of the test run. The guard is off in namespaces that a test creates."""
# Connecting a UDP socket sends nothing. Waypost connects to the discard port to look up a route.
_DISCARD_PORT = 9
_SEND_EVENTS = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg"})
_LOOKUP_EVENTS = frozenset({"socket.getaddrinfo", "socket.gethostbyname"})
_EVENTS = _SEND_EVENTS | _LOOKUP_EVENTS
_LOCAL_NAMES = frozenset({"", "localhost", _socket.gethostname().lower()})


def network_namespace() -> str:
    """Return the id of this process's network namespace, or "" if the system has none."""
    try:
        return str(os.stat("/proc/self/ns/net").st_ino)
    except OSError:
        return ""


def _parse_ip(host: str) -> bytes | None:
    """Return a packed IP address, or None for a name. IPv4-mapped addresses become IPv4."""
    try:
        if ":" not in host:
            return _socket.inet_aton(host)
        packed = _socket.inet_pton(_socket.AF_INET6, host.partition("%")[0])
    except (OSError, ValueError):
        return None
    return packed.removeprefix(bytes(10) + b"\xff\xff")


def _is_local(ip: bytes) -> bool:
    """Return True if traffic to an address goes through the loopback interface."""
    family = _socket.AF_INET if len(ip) == 4 else _socket.AF_INET6
    host = _socket.inet_ntop(family, ip)
    if host.startswith("127.") or host in ("::1", "0.0.0.0", "::"):
        return True
    # The route to one of this machine's own addresses starts at that address.
    try:
        probe = _socket.socket(family, _socket.SOCK_DGRAM)
        try:
            probe.connect((host, _DISCARD_PORT))
            return bool(probe.getsockname()[0] == host)
        finally:
            probe.close()
    except OSError:
        return False


def _text(host: "Any") -> str:
    return host.decode(errors="replace") if isinstance(host, bytes) else str(host or "")


def install() -> None:
    """Turn the guard on until the process exits."""
    sys.addaudithook(_audit)
    if "uvloop" in sys.modules:
        _guard_uvloop(sys.modules["uvloop"])
    elif _UvloopFinder not in sys.meta_path:
        sys.meta_path.insert(0, _UvloopFinder)


class _UvloopFinder:
    """Guards uvloop when it is imported.

    The audit event for imports cannot do that. CPython 3.15 would run the module again after the
    hook has imported it, and so replace the guarded class.
    """

    @classmethod
    def find_spec(cls, name: str, *args: "Any") -> "Any":
        if name != "uvloop":
            return None
        # A worker of pytest-xdist has two copies of this finder, which must not call each other.
        later = sys.meta_path[sys.meta_path.index(cls) + 1 :]
        specs = (each.find_spec(name, *args) for each in later)
        if spec := next(filter(None, specs), None):
            execute = spec.loader.exec_module

            def execute_and_guard(module: "Any") -> None:
                execute(module)
                _guard_uvloop(module)

            spec.loader.exec_module = execute_and_guard
        return spec


def _audit(event: str, args: "tuple[Any, ...]") -> None:
    if event not in _EVENTS:
        return
    if event in _LOOKUP_EVENTS:
        _check_lookup(args[0])
    else:
        _check_socket(*args, is_connect=event == "socket.connect")


def _log(attempt: str) -> None:
    with open(os.environ.get(LOG_VARIABLE) or os.devnull, "a", encoding="utf-8") as log:
        log.write(f"{attempt} in process {os.getpid()} ({sys.argv[0]})\n")


def _check_lookup(host: "Any") -> None:
    name = _text(host).lower().removesuffix(".")
    if name in _LOCAL_NAMES or _parse_ip(name):
        return
    name.encode("idna")  # A malformed name raises UnicodeError, as it does without the guard.
    # Tests use .invalid (RFC 6761) for names that must not resolve.
    if not name.endswith(".invalid"):
        _log(f"lookup of {name}")
    raise _socket.gaierror(_socket.EAI_NONAME, "Name or service not known")


def _check_address(host: "Any", port: "Any") -> None:
    _check_lookup(host)
    ip = _parse_ip(_text(host))
    if ip and not _is_local(ip):
        _log(f"traffic to {_text(host)} port {port}")
        raise OSError(errno.ENETUNREACH, "Tests may only connect to this machine")


def _check_socket(sock: "Any", address: "Any", *, is_connect: bool) -> None:
    if sock.family not in (_socket.AF_INET, _socket.AF_INET6) or not address:
        return
    if not (is_connect and sock.type == _socket.SOCK_DGRAM and address[1] == _DISCARD_PORT):
        _check_address(*address[:2])


def _guard_uvloop(uvloop: "Any") -> None:
    """Wrap the methods of uvloop that bypass the ``socket`` module and its audit events."""

    def connection(_: "Any" = None, host: "Any" = None, port: "Any" = None, **__: "Any") -> None:
        _check_address(host, port)

    def datagrams(*args: "Any", remote_addr: "Any" = None, **_: "Any") -> None:
        address = args[2] if len(args) > 2 else remote_addr
        if isinstance(address, tuple):
            _check_address(*address[:2])

    def lookup(host: "Any", *_: "Any", **__: "Any") -> None:
        _check_lookup(host)

    def connect(sock: "Any", address: "Any") -> None:
        _check_socket(sock, address, is_connect=True)

    _check_before(uvloop.Loop, "create_connection", connection)
    _check_before(uvloop.Loop, "create_datagram_endpoint", datagrams)
    _check_before(uvloop.Loop, "getaddrinfo", lookup)
    _check_before(uvloop.Loop, "sock_connect", connect)


def _check_before(loop_class: type, name: str, check: "Any") -> None:
    """Make an async method call ``check`` with its arguments first."""
    method = getattr(loop_class, name)

    async def checked(loop: "Any", *args: "Any", **kwargs: "Any") -> "Any":
        check(*args, **kwargs)
        return await method(loop, *args, **kwargs)

    setattr(loop_class, name, checked)


if (
    __name__ == "sitecustomize"
    and os.environ.get(LOG_VARIABLE)
    and os.environ.get(NAMESPACE_VARIABLE) == network_namespace()
):
    install()
