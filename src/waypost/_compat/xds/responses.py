"""A discovery response, and a client's rejection of one.

The client answers each response with an ACK, which accepts it, or a NACK, which rejects it.
"""

from typing import Final

import msgspec

from waypost._compat.xds.resources import Kind, Resource

RESPONSE_BYTES_MAX: Final = 65_536
"""The size above which a response is split, if the protocol variant allows splitting.

The value is far below gRPC's default message size limit of 4 MB.
"""


class Response(msgspec.Struct, frozen=True, gc=False):
    kind: Kind
    nonce: str
    """The id of the response, which the client repeats in its ACK or NACK."""
    resources: list[Resource]
    removed: list[str] = []


class Nack(msgspec.Struct, frozen=True, gc=False):
    """A client's rejection of a response. The client keeps its previous resources."""

    kind: Kind
    names: list[str]
    """The names of all resources in the rejected response, some of which may be valid."""
    why: str
