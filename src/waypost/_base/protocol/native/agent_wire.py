"""The native protocol's messages between an agent and a node.

An agent sends an ``AgentReport`` regularly to keep its session alive. If the session expires, its
machine counts as dead.
"""

import msgspec

from waypost._base.protocol.health_checks import CheckState, NodeName
from waypost._base.protocol.native.commands import ReportCheck
from waypost.errors import repr_without
from waypost.model import InstanceId, Revision


class AgentReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that opens or renews the session of an agent.

    Its size is bounded, however many instances and checks the agent's clients register.
    """

    name: NodeName
    address: str  # The host at which other machines reach the agent's machine.
    is_first: bool = True  # True until a report on this connection has succeeded.
    # True if a probe has failed, and the agent has not sent that result yet. The node then does not
    # revive an expired session, because the instance would look healthy.
    has_unsent_failures: bool = False
    # True if the agent has long been unable to list its checks or to send their results.
    # `failed_checks` then says which checks the node should fail.
    has_lost_checks: bool = False
    key: bytes = b""  # The secret that the agent stores, from which its id is derived.
    run: str = ""  # A random value that differs for each process of the agent.
    accepted_by: str = ""  # The id of the latest cluster that accepted a report from this process.
    # True to remove the machine instead of renewing its session. If `run` is also empty, the
    # machine is removed even if another agent holds its session.
    is_leaving: bool = False
    # With `has_lost_checks`, the `check_hash` of each check that the node should fail, or None for
    # all of the agent's checks.
    failed_checks: list[bytes] | None = None

    # True if the agent is stopping cleanly. The expiry of its session is then not an error.
    is_stopping: bool = False


class AgentResults(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A batch of check results that differ from the states in the catalog."""

    sender: AgentReport
    results: list[ReportCheck]


class AgentAccount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for the name of a token's identity. The response is "" for an unknown token."""

    name: NodeName
    token_hash: bytes
    jwt: str = ""  # The JWT of a login, whose identity is requested instead.

    __repr__ = repr_without("jwt")


class AgentEntries(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The instances and checks that the catalog lists on an agent's machine.

    Long texts are replaced by their hashes (see ``health_checks.abbreviated``). This applies to the
    ids in ``instances`` and ``ttls_ms``, and to the outputs in ``probed``.
    """

    instances: list[InstanceId]

    # The TTL of every check by id, which is 0 for the other kinds of check.
    ttls_ms: dict[str, int]

    # The checks that the agent must run, by the account of their owner.
    probed: dict[str, list[CheckState]]
    session: str = ""  # The value of `AgentState.session` at the end of the listing.


class AgentState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``AgentReport``."""

    session: str  # An id that changes if the registry may have lost the agent's registrations.
    version: bytes  # A value that changes whenever the machine's `AgentEntries` may have changed.
    changes: bytes  # The summary of the node's changes (see `change_counters`).
    namespace: str = ""  # The default namespace of the agent's identity.
    apis: tuple[str, ...] = ()  # The APIs that `--with` has enabled on the node.


class AgentQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A DNS query that an agent has received."""

    name: NodeName
    query: bytes
    over_tcp: bool

    # The digest of the answer that the agent has cached, so that it need not be sent again.
    digest: bytes = b""

    may_forward: bool = True  # False if the node must not wait for an upstream server.
    namespace: str = ""  # The agent's namespace, or "" for that of its identity.


class AgentReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``AgentQuery``."""

    reply: bytes
    revision: Revision = 0

    # The digest of the complete answer, or b"" if the reply is an error or was forwarded.
    digest: bytes = b""

    # The complete answer, for the agent's cache. It is b"" if the agent already has it, or if no
    # CNAME target could be resolved.
    copy: bytes = b""
    # With `copy` or `needs_upstream`, the identity that has registered the service, or "".
    owner: str = ""
    # True if there is no reply, because the query must be repeated with `may_forward`.
    needs_upstream: bool = False


class AgentTunnel(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The name, address and token of an agent that opens a connection for another API."""

    name: NodeName
    address: str
    token: str
    api: str  # The name of the extension that takes over the connection.
    namespace: str = ""  # The agent's namespace, or "" for that of its identity.
    # The hash of the token that the agent adds to requests without one. For requests with this
    # token, `namespace` takes precedence over the token's own namespace.
    default_hash: bytes = b""

    __repr__ = repr_without("token")


decode_agent_report = msgspec.msgpack.Decoder(AgentReport).decode
decode_agent_results = msgspec.msgpack.Decoder(AgentResults).decode
decode_agent_account = msgspec.msgpack.Decoder(AgentAccount).decode
decode_agent_entries = msgspec.msgpack.Decoder(AgentEntries).decode
decode_agent_state = msgspec.msgpack.Decoder(AgentState).decode
decode_agent_reply = msgspec.msgpack.Decoder(AgentReply).decode
decode_agent_query = msgspec.msgpack.Decoder(AgentQuery).decode
decode_agent_tunnel = msgspec.msgpack.Decoder(AgentTunnel).decode
