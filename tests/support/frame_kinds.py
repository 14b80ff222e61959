"""The frame kinds of the native protocol, for tests that must cover all of them."""

from itertools import takewhile

from waypost._base.protocol.native import wire

_NAMES = list(vars(wire))
FRAME_KINDS: dict[str, int] = {
    name: getattr(wire, name)
    for name in takewhile(lambda name: not name.endswith("_MAX"), _NAMES[_NAMES.index("HELLO") :])
}
"""The number of each kind. ``wire`` defines them in one block, which the limits follow."""
_LATER_REQUESTS = (
    wire.ATTEMPTS,
    wire.CONFIGURE,
    wire.READY,
    wire.SIGN,
    wire.ADMISSION,
    wire.PROTECTION,
    wire.APPLICATION,
    wire.AGENT_RESULTS,
    wire.AGENT_ENTRIES,
    wire.AGENT_ACCOUNT,
    wire.STANDING,
    wire.LOCK,
    wire.READ_KEYS,
    wire.WRITE_KEYS,
    wire.WATCH_KEYS,
    wire.CONTACT,
)
REQUEST_KINDS = sorted(k for k in FRAME_KINDS.values() if k < wire.WELCOME or k in _LATER_REQUESTS)
