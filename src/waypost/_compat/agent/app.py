"""Build an agent from its configuration, and start and stop it."""

import asyncio
import contextlib
import logging
import secrets
import time
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from waypost._base import extensions
from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    parse_connection_string,
)
from waypost._base.protocol.access.credentials import validate_token
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.calls.service_hosts import DOMAINS
from waypost._base.protocol.check_validation import validate_node
from waypost._base.protocol.health_checks import NodeEntry
from waypost._base.user_files import read_user_file
from waypost._compat.agent.cache import DNS_TOKEN_KEY, XDS_SUBJECT, Cache, Entry
from waypost._compat.agent.clients import ClientPolicy
from waypost._compat.agent.consul import ConsulProxy
from waypost._compat.agent.consul_reads import ConsulReads
from waypost._compat.agent.dns import DnsProxy
from waypost._compat.agent.forwarding import HOLD_S
from waypost._compat.agent.journal import Journal
from waypost._compat.agent.lookups import Lookups, Refresher
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.reporter import REPORT_S
from waypost._compat.agent.session import AgentSession
from waypost._server.api.http_server.hosts import Hosts, names_of_this_machine
from waypost._server.api.http_server.server import HttpServer
from waypost._server.pki.private_files import create_private
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.allowed_addresses import AllowedAddresses, Network
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.fd_limits import Files
from waypost.errors import Denied, Invalid, Unauthenticated
from waypost.model import validate_namespace
lazy from waypost._compat.agent import xds
lazy from waypost._compat.agent.xds import XdsProxy

log = logging.getLogger("waypost.agent")

KEY_FILE: Final = "agent-id"

# How often the agent reads the default token again, and closes stalled connections.
REFRESH_S: Final = 1.0

# How long a starting agent retries a refused token. A node can lag by `CUT_OFF_MS` and still
# consider itself up to date, so it may refuse a token that was just created. The rest of the time
# allows for the next attempt.
LAG_S: Final = CUT_OFF_MS / 1000 + 2 * REPORT_S


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an agent. ``waypost agent --help`` describes them."""

    registry: ConnectionString
    name: str
    namespace: str = ""
    advertise: str = ""
    host: str = "127.0.0.1"
    http_port: int = 8500
    dns_port: int = 8600
    xds_port: int | None = None
    data_dir: Path | None = None
    default_token_file: Path | None = None
    default_token_from: tuple[Network, ...] = ()
    tokens_from: tuple[Network, ...] = ()
    check_allow: tuple[Network, ...] = ()
    public_names: tuple[str, ...] = ()


class Agent:
    def __init__(self, config: AgentConfig) -> None:
        """Load the agent's files. Raise ``Invalid`` or ``OSError`` if they are unusable."""
        validate_node(NodeEntry(config.name, config.advertise))
        # The `host:port` of the "http", "dns" and "xds" listeners.
        self.addresses: dict[str, str] = {}
        self._config = config
        self._default_token, namespace_of_token = _read_token(config.default_token_file)
        self._journal = Journal(config.data_dir)
        cache = Cache(config.data_dir)

        namespace = config.namespace or config.registry.namespace or namespace_of_token
        if namespace:
            namespace = validate_namespace(namespace)

        own_names = names_of_this_machine()
        networks = [str(network) for network in config.check_allow]
        allowed = AllowedAddresses(networks or None, own_host=config.name)
        self.session = AgentSession(
            connection_string=config.registry,
            name=config.name,
            key=_load_key(config.data_dir),
            advertise=config.advertise,
            journal=self._journal,
            default_token=lambda: self._default_token,
            dialer=Dialer(allowed, own_names),
            namespace=AgentNamespace(
                namespace, sha256_of(config.registry.token), cache, self._journal
            ),
            needed_apis=("consul",) if config.xds_port is None else ("consul", "xds"),
        )

        lookups = Lookups(cache, self.session)
        self._lookups = lookups
        self._restore_accounts()

        files = Files()
        self._tracker = ConnectionTracker(Limits(), files, time.monotonic_ns)
        clients = ClientPolicy(
            Hosts([config.name, *config.public_names, *own_names], DOMAINS),
            has_default_token=config.default_token_file is not None,
            default_token_from=config.default_token_from,
            tokens_from=config.tokens_from,
        )

        self._reads = ConsulReads(self.session, lookups)
        self._consul = ConsulProxy(self.session, self._journal, self._reads, self._tracker, clients)
        self._http = HttpServer(self._consul, files, config.host, config.http_port)
        self._dns = DnsProxy(self.session, lookups, self._tracker)

        self._xds: XdsProxy | None = None
        if config.xds_port is not None:
            extensions.load("xds", "server:XdsServer")  # Its error names a missing package.
            self._xds = xds.XdsProxy(self.session, lookups, self._tracker, clients, config.host)
        self._tasks: list[asyncio.Task[None]] = []

    def _restore_accounts(self) -> None:
        """Restore which identity each token belongs to, from the files of the previous run."""
        accounts = self.session.accounts
        for cached in self._lookups.cache:
            if cached.token_key != DNS_TOKEN_KEY:
                accounts.remember(cached.token_key, cached.account)
        for saved in self._journal:
            # Skip a request that used the default token, which may have been replaced since.
            if saved.request.token:
                accounts.remember(accounts.hash_of(saved.request), saved.account)

    async def start(self) -> None:
        """Start listening, and wait briefly for the session. Call ``stop`` even after an error.

        An agent that has cached responses starts in spite of a failing disk or a refusal, because
        its clients need those responses.

        Raises:
            OSError: A port or the data directory is unavailable.
            WaypostError: An up-to-date node rejects the agent. An expired token does not count.
        """
        config = self._config
        session = self.session
        cache = self._lookups.cache

        try:
            await self._journal.save()
        except OSError as error:
            if len(cache) == 0:
                raise
            log.error("The agent cannot save its registrations (%s). Repair its --data-dir.", error)

        self.addresses["http"] = join_host_port(*await self._http.start())
        self.addresses["dns"] = join_host_port(*await self._dns.start(config.host, config.dns_port))
        if self._xds is not None:
            self.addresses["xds"] = join_host_port(*await self._xds.start(config.xds_port or 0))

        loops = (
            session.run(),
            self._do_housekeeping(),
            Refresher(cache, session, self._refresh_entry).run(),
            self._lookups.keep_saved(),
        )
        self._tasks = [asyncio.create_task(loop) for loop in loops]

        # Wait until the registry has accepted or refused the agent, or is away for too long.
        while not (session.is_in_sync or session.reporter.refusal) and session.outage_s < HOLD_S:
            await session.wait_for_change(HOLD_S - session.outage_s)

        self._lookups.honor_revocation()
        if len(cache) == 0:
            await self._raise_final_refusal()

    async def _raise_final_refusal(self) -> None:
        """Raise the registry's refusal, unless it may come from a node that lags.

        A node that lags may not know a new token yet, so a rejected token gets ``LAG_S`` to be
        accepted. Other refusals are final, because a node catches up with the cluster before it
        opens a session.
        """
        session = self.session
        until_s = time.monotonic() + LAG_S
        if isinstance(session.reporter.refusal, Unauthenticated):
            while not session.is_in_sync and time.monotonic() < until_s:
                await session.wait_for_change(until_s - time.monotonic())

        refusal = session.reporter.refusal
        if isinstance(refusal, Denied | Invalid):
            raise refusal
        # Only an up-to-date node puts its cluster id in the error.
        if isinstance(refusal, Unauthenticated) and refusal.cluster:
            raise refusal

    async def run_until(self, stopping: asyncio.Event) -> None:
        """Wait for an event or until the machine has left, or raise a background task's error."""
        events = stopping, self.session.departure.has_left
        waiting = [asyncio.create_task(event.wait()) for event in events]
        done, _ = await asyncio.wait([*waiting, *self._tasks], return_when=asyncio.FIRST_COMPLETED)

        for waiter in waiting:
            waiter.cancel()
        for task in done:
            task.result()
        # This is not in ``stop``, which also runs after an error.
        await self.session.reporter.report_stop()

    async def stop(self) -> None:
        """Stop the agent. Its session stays open until it expires, so a restart is invisible."""
        self._dns.stop()
        await self._http.stop()
        if self._xds is not None:
            await self._xds.stop()
        await cancel_all(self._tasks)
        await self._lookups.stop()

        if self.session.departure.is_leaving:
            self._journal.clear()
            try:
                await self._journal.save()
            except OSError as error:
                log.error(
                    "The agent cannot forget its services (%s). Delete its --data-dir.", error
                )

    async def _refresh_entry(self, entry: Entry) -> None:
        """Update a cached response through its API, or drop it if that API is now disabled."""
        if entry.token_key == DNS_TOKEN_KEY:
            await self._dns.refresh(entry)
        elif not entry.subject.startswith(XDS_SUBJECT):
            await self._reads.refresh(entry)
        elif self._xds is not None:
            await self._xds.refresh(entry)
        else:
            self._lookups.cache.drop(entry.key)

    async def _do_housekeeping(self) -> None:
        """Close stalled connections and read the default token again, until cancelled."""
        while True:
            await asyncio.sleep(REFRESH_S)
            self._tracker.tick(time.monotonic_ns())
            # Keep the old token while its file is being replaced.
            with contextlib.suppress(OSError, Invalid, Unauthenticated):
                self._default_token, _ = _read_token(self._config.default_token_file)


def _load_key(data_dir: Path | None) -> bytes:
    """Return the secret from which the agent's id is derived. Store it at the first start."""
    content = secrets.token_hex(16).encode()
    if data_dir is not None:
        file = data_dir / KEY_FILE
        try:
            if not file.exists():
                create_private(file, content)
            content = file.read_bytes().strip() or content
        except OSError as error:
            log.error("The agent cannot store its id (%s). Repair its --data-dir.", error)
    return sha256(content).digest()


def _read_token(file: Path | None) -> tuple[str, str]:
    """Read a file that holds a token or a connection string. Return the token and the namespace."""
    if file is None:
        return "", ""
    text = read_user_file(file).strip()
    token = text
    namespace = ""
    if "@" in text:
        parsed = parse_connection_string(text)
        token = parsed.token
        namespace = parsed.namespace
    validate_token(token)
    return token, namespace
