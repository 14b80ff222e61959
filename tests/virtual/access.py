"""Generate a sequence of changes of access from a seed, and run it without ``--anyway``.

``Access`` is a model that shares no logic with the registry. It predicts which clients a change
would cut off, now or at their next connection. The real clients show whether the model is right,
because a run ends with a restart of every node.
"""

import asyncio
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple

import httpx2
from msgspec.structs import replace

import waypost
from tests.support.secured import bearer
from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Issuer, Node, Program
from tests.virtual.verdict import Finding
from tests.virtual.world import inside
from waypost._base.protocol.access.identities import CREDENTIALS_MAX, Grants, sha256_of
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._client.admin import request_access, request_configuration
from waypost._server.config import HTTPS_PORT
from waypost._server.registry.auth.seen_clients import RECENT_S
from waypost.errors import Denied, Rejected, Unauthenticated, WaypostError

_NEEDS: Final = {
    "orders": Grants(("orders",), ("pay",)),
    "pay": Grants(("pay",), ("orders",)),
    "web": Grants(("team/web",), ("orders",)),
    "shop": Grants((), ("orders",)),
}
"""The grants that each application uses."""
_WITH_JWT, _POLLING = "pay", "shop"
_GRANTS: Final[dict[str, Callable[[Grants], Grants]]] = {
    "exact grants": lambda needs: needs,
    "an unused grant": lambda needs: replace(needs, keys=("unused/",)),
    "wildcards": lambda _: Grants(("*/*",), ("*/*",)),
    "no register": lambda needs: replace(needs, register=()),
    "no resolve": lambda needs: replace(needs, resolve=("unused",)),
    "another namespace": lambda needs: replace(needs, namespace="staging"),
}
_ACTIONS: Final = {
    "apply": (6, (*_GRANTS, "rename", "rename", "prune", "subject")),
    "allow": (2, tuple(_GRANTS)),
    "rotate": (4, ("0 s", "8 s", "8 s", "3600 s")),
    "rotate often": (1, ("3600 s",)),
    "rotate the secret or finish": (3, ("",)),
    "restart": (3, ("one client", "all clients")),
    "stop": (1, ("",)),
    "restart the node": (2, ("",)),
}
"""The weight and the variants of each action."""
_STEPS: Final = 12
"""With fewer steps, the setup and the final restarts would take most of the time."""
_POLL_S: Final = 3.0
"""The interval of the lookups. It exceeds the usual pauses, so a change rarely meets a request."""


class Change(NamedTuple):
    at_s: float
    """The pause since the previous step."""
    action: str
    variant: str
    app: str
    node: int
    """The position of the node that receives the request, restarts or gets the client."""


def generate(seed: int) -> tuple[str, list[Change]]:
    """Return the engine and the sequence of a seed."""
    rng, steps = Random(seed), list[Change]()
    for action in rng.choices(list(_ACTIONS), [each[0] for each in _ACTIONS.values()], k=_STEPS):
        apps = [each for each in _NEEDS if each != _WITH_JWT or not action.startswith("rotate")]
        pause_s = RECENT_S + 10 if rng.random() < 0.004 else rng.choice((0, 0, 0, 0.3, 2))
        variant = rng.choice(_ACTIONS[action][1])
        steps.append(Change(pause_s, action, variant, rng.choice(apps), rng.randrange(3)))
    return rng.choice(("raft", "paxos")), steps


@dataclass
class Entry:
    """An application's identity or trust rule."""

    name: str
    grants: Grants
    tokens: dict[str, float] = field(default_factory=dict)
    """The time at which each token ends, oldest first."""


@dataclass
class Access:
    """The expected state of the registry."""

    fingerprints: list[str]
    entries: dict[str, Entry] = field(default_factory=dict)
    subject: str = _WITH_JWT

    def permits(self, app: str) -> bool:
        if (entry := self.entries.get(app)) is None:
            return False
        grants, needs = entry.grants, _NEEDS[app]
        return (
            not grants.namespace
            and grants.register in (needs.register, ("*/*",))
            and grants.resolve in (needs.resolve, ("*/*",))
            and (app != _WITH_JWT or self.subject != "nobody")
        )

    def admits(self, client: Client) -> bool:
        return (
            self.permits(app := client.app)
            and self.entries[app].name == client.identity
            and (app == _WITH_JWT or client.token in self.entries[app].tokens)
            and (app == _POLLING or client.fingerprint in self.fingerprints)
        )


class Client(Program):
    """Uses its application's grants, with the credentials that were current at its start."""

    def __init__(self, app: str, access: Access, token: str, nodes: list[Node]) -> None:
        super().__init__(app)
        self.app, self.token, self._nodes = app, token, nodes
        self.identity, self.fingerprint = access.entries[app].name, access.fingerprints[-1]
        self.succeeded_s, self.forgotten_s, self.was_announced = 0.0, math.inf, False

    async def _main(self, stop: asyncio.Event) -> None:
        async with self._polling() if self.app == _POLLING else self._native() as works:
            while not stop.is_set():
                try:
                    if await works():
                        self._has_started, self.succeeded_s = True, self.world.elapsed_s
                except (WaypostError, httpx2.TransportError) as error:
                    is_refused = isinstance(error, Denied | Unauthenticated)
                    self.world.note(repr(error), is_error=is_refused and self._has_started)
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), _POLL_S)

    @asynccontextmanager
    async def _polling(self) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        async def works() -> bool:
            response = await client.get(url, headers=bearer(self.token) | {"connection": "close"})
            if response.is_client_error:
                raise Denied(response.text)
            return response.is_success

        (service,) = _NEEDS[self.app].resolve
        url = f"https://{self._nodes[0].ip}:{HTTPS_PORT}/v1/health/service/{service}"
        async with httpx2.AsyncClient(verify=False, trust_env=False) as client:
            yield works

    @asynccontextmanager
    async def _native(self) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        async def works() -> bool:
            await registry.resolve(*needs.resolve, consistency="linearizable")
            return registration.state == "registered"

        needs, addresses = _NEEDS[self.app], ",".join(each.address for each in self._nodes)
        await asyncio.start_server(lambda _, writer: writer.close(), self.ip, 9000)
        server = f"{self.token}@{addresses}#{self.fingerprint}"
        async with waypost.connect(server, cache_dir=None) as registry:
            registration = await registry.register(needs.register[0], host=self.ip, port=9000)
            yield works


class Operator:
    """Takes the steps, and compares the registry's decisions with the model."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment, self._world = deployment, deployment.world
        (self._issuer,) = deployment.of(Issuer)
        self._node = deployment.nodes[0]
        self._access = Access([self._node.server.node.fingerprint])
        self._running: dict[str, Client] = {}
        self._stopped: list[Client] = []
        self.findings: list[Finding] = []

    async def take(self, step: Change) -> None:
        await advance(step.at_s)
        self._world.note(f"STEP {step}")
        self._node = self._deployment.nodes[step.node]
        match step.action:
            case "apply":
                await self._apply(self._edited(step))
            case "allow" if step.app in self._access.entries:
                await self._allow(step.app, self._edited(step))
            case "rotate" | "rotate often" if step.app in self._access.entries:
                for _ in range(1 if step.action == "rotate" else CREDENTIALS_MAX):
                    await self._rotate(step.app, int(step.variant.split()[0]))
            case "rotate the secret or finish":
                await self._rotate_secret()
            case "restart":
                for n, app in enumerate(_NEEDS if step.variant == "all clients" else [step.app]):
                    await self._stop(app)
                    await self._start(app, (step.node + n) % 3)
            case "stop":
                await self._stop(step.app)
            case "restart the node":
                await self._deployment.restart(self._node)

    async def watch_alerts(self) -> None:
        """Require an alert for each token in use, and stop its client just before it ends."""
        while True:
            await advance(1)
            for app, client in list(self._running.items()):
                ends_s = self._access.entries[app].tokens.get(client.token, math.inf)
                if ends_s < math.inf and not client.was_announced:
                    client.was_announced = any(client.identity in each for each in self._alerts())
                if ends_s < self._world.elapsed_s + 2:
                    self._deployment.counts["expired"] += 1
                    if not client.was_announced:
                        self.findings.append(Finding("no alert", f"The token of {app} ends."))
                    await self._stop(app)

    async def verify_clients(self) -> None:
        now_s = self._world.elapsed_s
        await wait_until(lambda: all(each.succeeded_s > now_s for each in self._running.values()))

    def _alerts(self) -> list[str]:
        problems = []
        for node in self._deployment.nodes:
            if node.is_ready:
                with inside(node.process):
                    problems += node.server.node.problems.current()
        return [each.message for each in problems if each.kind == "CredentialEnding"]

    def _edited(self, step: Change) -> Access:
        after = deepcopy(self._access)
        entry = after.entries.setdefault(step.app, Entry(step.app, _NEEDS[step.app]))
        match step.variant:
            case "rename":
                after.entries[step.app] = Entry(entry.name + "x", entry.grants)
            case "prune":
                del after.entries[step.app]
            case "subject":
                after.subject = (_WITH_JWT, "p*", "nobody")[step.node]
            case _:
                entry.grants = _GRANTS[step.variant](_NEEDS[step.app])
        return after

    def _rule(self, access: Access) -> TrustRule:
        entry, claims = access.entries[_WITH_JWT], (("sub", access.subject),)
        rule = TrustRule(entry.name, Issuer.URL, Issuer.AUDIENCE, claims, entry.grants)
        return replace(rule, jwks_file=str(self._issuer.keys_file))

    async def _apply(self, after: Access) -> None:
        entries = after.entries.items()
        files = Apply(
            "git",
            identities={each.name: each.grants for app, each in entries if app != _WITH_JWT},
            trust={each.name: self._rule(after) for app, each in entries if app == _WITH_JWT},
            prunes=True,
        )
        await self._change(ConfigurationRequest("apply", files), after)

    async def _allow(self, app: str, after: Access) -> None:
        request = AccessRequest("allow", after.entries[app].name, after.entries[app].grants)
        if app == _WITH_JWT:
            request = AccessRequest("trust", rule=self._rule(after))
        await self._change(replace(request, replaces=True), after)

    async def _rotate(self, app: str, overlap_s: int) -> None:
        after, token = deepcopy(self._access), secrets.token_hex()
        entry = after.entries[app]
        kept = list(entry.tokens.items())[1 - CREDENTIALS_MAX :] if overlap_s else []
        entry.tokens = dict(kept) | {token: math.inf}
        request = AccessRequest("rotate", entry.name, sha256=sha256_of(token), ms=overlap_s * 1000)
        await self._change(request, after)
        # The overlap begins only now, because the check may have waited for a restarted node.
        entry.tokens |= {old: min(at_s, self._world.elapsed_s + overlap_s) for old, at_s in kept}

    async def _rotate_secret(self) -> None:
        after = deepcopy(self._access)
        if len(after.fingerprints) > 1:
            del after.fingerprints[0]
            await self._change(AccessRequest("finish-rotation"), after)
        else:
            await advance(0.5)  # A restarted node must have connected to both others.
            await self._change(AccessRequest("rotate-secret"), after)
            after.fingerprints.append(self._node.server.node.fingerprint)
            await advance(0.5)  # The operator's token changes when a node applies the rotation.

    async def _change(self, request: AccessRequest | ConfigurationRequest, after: Access) -> None:
        def victims(clients: list[Client]) -> list[Client]:
            return [
                each for each in clients if self._access.admits(each) and not after.admits(each)
            ]

        send = request_access if isinstance(request, AccessRequest) else request_configuration
        began_s = self._world.elapsed_s
        try:
            await send(self._deployment.operator_at(self._node), request)
        except Rejected as error:
            self._world.note(f"gets {error!r}")
            if victims(list(self._running.values())):
                self._deployment.counts["refused"] += 1
            elif victims([each for each in self._stopped if each.forgotten_s > began_s]):
                self._deployment.counts["refused_for_stopped_client"] += 1
            else:
                self.findings.append(Finding("needless refusal", error.message))
        else:
            self._deployment.counts["accepted"] += 1
            if clients := victims(list(self._running.values())):
                self.findings.append(Finding("cut off", f"{clients} by {request}"))
            self._access = after

    async def _start(self, app: str, position: int) -> None:
        if not self._access.permits(app):
            after = deepcopy(self._access)
            after.entries.setdefault(app, Entry(app, Grants())).grants = _NEEDS[app]
            after.subject = _WITH_JWT
            await self._apply(after)
        if app != _WITH_JWT and not self._access.entries[app].tokens:
            await self._rotate(app, 0)
        *_, token = self._access.entries[app].tokens or [f"jwt:{self._issuer.file_of(app)}"]
        await advance(0.1)  # A follower may not know the token yet.
        nodes = (self._deployment.nodes * 2)[position : position + 2]
        await (client := Client(app, self._access, token, nodes)).start()
        self._running[app] = client

    async def _stop(self, app: str) -> None:
        if client := self._running.pop(app, None):
            self._stopped.append(client)
            await client.process.terminate()
            # A node cannot know that a polling client has stopped.
            client.forgotten_s = self._world.elapsed_s + (RECENT_S + 5) * (app == _POLLING)


async def perform(deployment: Deployment, engine: str, steps: list[Change]) -> list[Finding]:
    """Run the steps until the first finding, and return the findings."""
    await deployment.start_cluster(engine=engine, logins=True)
    operator = Operator(deployment)
    watching = asyncio.create_task(operator.watch_alerts())
    restarts = (Change(0, "restart the node", "", "", node) for node in range(3))
    try:
        for step in (Change(0, "restart", "all clients", "", 0), *steps, *restarts):
            await operator.take(step)
            if operator.findings:
                break
        else:
            await operator.verify_clients()
    except WaypostError as error:
        operator.findings.append(Finding("failed request", repr(error)))
    finally:
        if not watching.cancel():
            watching.result()
    return [*operator.findings, *(Finding("exception", each) for each in deployment.world.errors)]
