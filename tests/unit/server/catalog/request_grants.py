"""The expected permissions of the native requests."""

from waypost._base.protocol.native import wire

ANYTHING = "any registered"
"""Marks an operation that every identity may run, whatever its grants."""
REQUESTS: dict[int, set[str]] = {
    wire.RESOLVE: {"resolve orders", "register orders", "operate orders"},
    wire.WATCH: {"resolve orders", "register orders", "operate orders"},
    wire.READY: {"resolve orders", "register orders", "operate orders"},
    wire.TRAFFIC: {"resolve orders", "register orders", "operate orders"},
    wire.ATTEMPTS: {"resolve orders", "register orders", "operate orders"},
    wire.CHECKS: {"register orders", "operate orders"},
    wire.DRAIN: {"register orders", "operate orders"},
    wire.VERIFY: {"register orders", "operate orders"},
    wire.LOAD: {"register orders", "operate orders"},
    wire.ADMISSION: {"register orders"},
    **{k: {"agent orders"} for k in (wire.AGENT_RESULTS, wire.AGENT_ENTRIES, wire.AGENT_ACCOUNT)},
    **{kind: {"agent orders"} for kind in (wire.AGENT_REPORT, wire.AGENT_DNS, wire.AGENT_TUNNEL)},
    wire.CLUSTER: set(),
    wire.BACKUP: set(),
    wire.APPLICATION: set(),
    wire.ACCESS: set(),
    wire.AUDIT: set(),
    wire.ACCESS_LOG: set(),
    wire.LOGIN: {ANYTHING},
    wire.STANDING: {ANYTHING},
    wire.CONFIGURE: {ANYTHING},
    wire.SIGN: {ANYTHING},
    wire.CONTACT: {ANYTHING},
    wire.PROTECTION: {ANYTHING},
    # These requests are filtered, concern only the connection, or are authorized per command.
    **{kind: {ANYTHING} for kind in (wire.LIST, wire.STATUS, wire.CERTIFICATE, wire.HELLO)},
    **{kind: {ANYTHING} for kind in (wire.WRITE, wire.ATTACH, wire.DETACH, wire.ROLLOUT)},
    **{kind: {ANYTHING} for kind in (wire.READ_KEYS, wire.WRITE_KEYS, wire.WATCH_KEYS, wire.LOCK)},
    **{
        kind: {ANYTHING}
        for kind in (wire.INSPECT, wire.CHOICE, wire.UNWATCH, wire.SEEN, wire.PING, wire.PONG)
    },
}
"""The grants that each suffice to send a request about the service ``orders``."""
