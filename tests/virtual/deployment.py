"""A secured cluster with its services, and the operations and faults of a scenario.

::

    await deployment.start_cluster()
    providers = await deployment.deploy("orders", replicas=2)
    await deployment.start_consumers("orders")
    with deployment.cut_off(*providers):
        await advance(minutes=4)
    await verify(deployment)
"""

import asyncio
import itertools
import math
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from msgspec.structs import replace

from tests.support.waiting import wait_until
from tests.virtual.etcd import Store
from tests.virtual.programs import (
    LOGIN_S,
    Agent,
    ConsulConsumer,
    ConsulProvider,
    Consumer,
    DnsConsumer,
    Etcd,
    Issuer,
    Node,
    Program,
    Provider,
    PythonConsumer,
    PythonProvider,
)
from tests.virtual.world import current_world
from waypost._base.protocol.access.identities import CREDENTIALS_MAX, Grants, sha256_of
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.native.admin_wire import AccessRequest, ClusterRequest
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.provider_wire import Drained
from waypost._client.admin import (
    read_backup,
    request_access,
    request_cluster,
    request_configuration,
)
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.engine.etcd.registry_setup import init_registry
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.auth.seen_clients import RECENT_S
from waypost.errors import WaypostError

_Send = Callable[[str, Any], Awaitable[object]]
ClientCondition = Literal["usual", "distant", "starved"]
"""A distant client has a round trip of 800 ms. A starved one gets 20 loop iterations a second."""
FaultKind = Literal["restart", "kill", "power", "pause", "hang", "cut"]

_READY_S: Final = 600.0
"""How long a program may take to become ready. Kubernetes gives a deploy the same time."""
_OVERLAP_MS: Final = 3_600_000
"""How long a rotated token stays valid. Scenarios are shorter."""
_APPS: Final = "apps"
"""The identity of the agents' default token."""


async def advance(seconds: float = 0, *, minutes: float = 0) -> None:
    """Let virtual time pass."""
    current_world()  # Fail instead of waiting on real time.
    await asyncio.sleep(seconds + 60 * minutes)


@dataclass
class Fault:
    """A period in which some programs were down or had no good link to the nodes."""

    kind: FaultKind
    programs: Sequence[Program]
    began_s: float
    ended_s: float = math.inf

    def stops(self, program: Program) -> bool:
        return program in self.programs and self.kind != "cut"


class FailedRequest(NamedTuple):
    """An attempt of the operator to change the registry."""

    node: Node
    began_s: float
    ended_s: float
    error: WaypostError
    needs_all: bool
    """Whether the request may fail while any node is away."""


class MissedDrain(NamedTuple):
    """A consumer that still listed an instance as passing when its drain succeeded."""

    consumer: Consumer
    provider: Provider
    at_s: float
    was_counted: bool
    """Whether the drain's count of watchers included all consumers."""


class Deployment:
    """Plays the operator and the platform, and records the faults for the verdict."""

    def __init__(self, directory: Path) -> None:
        self.world, self._directory = current_world(), directory
        self.programs: list[Program] = []
        """The programs that should be running."""
        self.all_providers: list[Provider] = []
        """Every provider so far, including the removed ones."""
        self.faults: list[Fault] = []
        self.failed_requests: list[FailedRequest] = []
        self.missed_drains: list[MissedDrain] = []
        self.counts = Counter[str]()
        """The figures that the search prints in addition to the calls."""
        self.planned_end_s = math.inf
        """When the steps of a generated scenario end if no operation takes any time."""
        self.policy: PolicyName | None = None
        """The policy of the Python consumers that start from now on."""
        self.node_options: dict[str, Any] = {}
        """Further fields of the ``ServerConfig``, for ``start_cluster``."""
        self._tokens: dict[str, str] = {}
        self._unrotated: list[str] = []
        self._in_use_until_s: list[float] = []
        """When each replaced default token stops counting as in use, oldest first."""
        self._has_rotated_secret = False
        self._apis: dict[str, str] = {}
        self._numbers = itertools.count(1)

    def of[P: Program](self, kind: type[P]) -> list[P]:
        return [each for each in self.programs if isinstance(each, kind)]

    @property
    def nodes(self) -> list[Node]:
        return self.of(Node)

    @property
    def leader(self) -> Node:
        """The node that most nodes follow, or the first one during an election.

        On etcd, it is the node that expires the sessions of lost nodes.
        """
        for node in self.nodes:
            if node.is_ready and node.server.node.engine.is_expirer:
                return node
        names = [each.server.node.leader for each in self.nodes if each.is_ready]
        return max(self.nodes, key=lambda node: names.count(node.name))

    @property
    def followers(self) -> list[Node]:
        return [each for each in self.nodes if each is not self.leader]

    def providers(self, service: str) -> list[Provider]:
        return [each for each in self.of(Provider) if each.service == service]

    # Operations

    async def start_cluster(
        self, names: Sequence[str] = "abc", *, engine: str = "raft", logins: bool = False
    ) -> None:
        """Start secured nodes. With ``logins``, Python clients use JWTs instead of tokens.

        The nodes of the engine "etcd" are diskless.
        """
        secret = self._write("secret", secrets.token_hex())
        nodes = [Node(name, apis=("consul",)) for name in names]
        if engine == "etcd":
            await self._start(etcd := Etcd())
            with closing(EtcdClient(etcd.settings)) as client:
                await init_registry(client, etcd.settings.prefix)
        for node in nodes:
            node.options = self.node_options
            config = NodeConfig(
                name=node.name, address=node.address, secret_file=str(secret), must_be_secured=True
            )
            if engine == "etcd":
                node.config = replace(config, etcd=etcd.settings)
            else:
                data_dir = str(self._directory / node.name)
                members = {each.name: each.address for each in nodes}
                node.config = replace(
                    config, data_dir=data_dir, initial_cluster=members, engine=engine
                )
        await self._start(*nodes)
        self._fingerprint = nodes[0].server.node.fingerprint
        await self._allow(_APPS, Grants(register=("*",), resolve=("*",)))
        self._write(_APPS, self._tokens[_APPS])
        if logins:
            await self._start(Issuer(self._directory))
            await self.apply()

    async def deploy(
        self,
        service: str,
        version: str = "1",
        *,
        replicas: int = 0,
        api: Literal["python", "consul"] = "python",
    ) -> list[Provider]:
        """Start a service, or replace its providers one by one as a rolling update does.

        Args:
            service: The name of the service.
            version: The version of the new providers.
            replicas: The number of providers. By default it stays the same, or is one at first.
            api: How the providers register. The first deploy of a service decides this.

        Returns:
            The new providers.
        """
        self._apis.setdefault(service, api)
        for old in self.providers(service):
            await self.add_provider(service, version)
            await self.remove(old)
        return await self.scale(service, replicas or len(self.providers(service)) or 1, version)

    async def scale(self, service: str, replicas: int, version: str = "") -> list[Provider]:
        """Start or stop providers until there are ``replicas``, and return them."""
        while len(providers := self.providers(service)) != replicas:
            if len(providers) < replicas:
                await self.add_provider(service, version or providers[-1].version)
            else:
                await self.remove(providers[0])
        return providers

    async def add_provider(self, service: str, version: str, error_rate: float = 0) -> None:
        """Start a provider of a deployed service, and wait until it has registered."""
        number = next(self._numbers)
        name, port = f"{service}-{number}", 9000 + number
        if self._apis[service] == "python":
            provider = PythonProvider(name, name, service, version, port)
            provider.registry = await self._credential(service)
            provider.on_drained = self._check_drain
        else:
            provider = ConsulProvider(name, await self._free_machine(), service, version, port)
        provider.error_rate = error_rate
        self.all_providers.append(provider)
        await self._start(provider)
        # An agent also accepts a registration during an outage, so wait as the docs advise.
        await wait_until(
            lambda: self.leader.is_ready and provider.address in self.leader.instances(service),
            timeout_s=_READY_S,
        )
        provider.added_s = self.world.elapsed_s

    async def remove(self, provider: Provider) -> None:
        """Stop a provider gracefully. If it is down, wait until it can deregister."""
        await wait_until(lambda: not self.is_down(provider), timeout_s=_READY_S)
        self.programs.remove(provider)
        provider.stopping_s = self.world.elapsed_s
        await provider.process.terminate()
        provider.removed_s = self.world.elapsed_s

    async def start_consumers(self, *services: str) -> list[Consumer]:
        """Start and return a Python, a Consul and a DNS consumer. The last two share an agent."""
        number = next(self._numbers)
        python = await self._python_consumer(number, services)
        await self._start_agent(machine := f"edge-{number}")
        consul = ConsulConsumer(f"consul-{number}", machine, services)
        consumers = [python, consul, DnsConsumer(f"dns-{number}", machine, services)]
        await self._start(*consumers)
        return consumers

    async def start_python_consumer(self, *services: str) -> PythonConsumer:
        """Start and return only a Python consumer, which needs no agent."""
        await self._start(consumer := await self._python_consumer(next(self._numbers), services))
        return consumer

    async def restart(self, program: Program) -> None:
        """Stop a program gracefully, and start it again."""
        with self._fault("restart", [program]):
            await program.process.terminate()
        program.launch()
        await self._ready(program)

    async def back_up(self) -> Path | Store:
        """Save a snapshot of the registry, or of its etcd."""
        for etcd in self.of(Etcd):
            return etcd.store.backup()

        async def save(server: str, file: Path) -> None:
            file.write_bytes(b"".join([each async for each in read_backup(server, "linearizable")]))

        file = self._directory / f"backup-{next(self._numbers)}"
        await wait_until(lambda: self._request(save, file), timeout_s=_READY_S)
        return file

    async def restore(self, backup: Path | Store) -> None:
        """Kill all nodes, start the first one from a backup, and then let the others join it."""
        first, *others = self.nodes
        for program in (*self.nodes, *self.of(Etcd)):
            program.process.kill()

        if isinstance(backup, Store):
            (etcd,) = self.of(Etcd)
            etcd.store = backup
            await etcd.start()
            first.config = replace(first.config, accept_data_loss=True)
        else:
            for node in self.nodes:
                data_dir = str(self._directory / f"{node.name}-{next(self._numbers)}")
                seeds = () if node is first else (first.address,)
                node.config = replace(
                    node.config, data_dir=data_dir, initial_cluster={}, seeds=seeds
                )
            secret = Path(first.config.secret_file).read_text()
            restore(backup, Path(first.config.data_dir), name=first.name, secret=secret)

        for node in (first, *others):
            node.launch()
            await self._ready(node)
        first.config = replace(first.config, accept_data_loss=False)

    async def revoke(self, name: str) -> bool:
        """Try once to revoke an identity, and return True if that has succeeded."""
        return await self._request(request_access, AccessRequest("revoke", name, anyway=True))

    async def rotate_tokens(self) -> None:
        """Rotate the agents' default token, and the first token of each Python application.

        A Python client uses its new token from its next start. Repeated rotations before that
        would be refused, because an identity has only a few tokens. For the same reason, a rotation
        that ends the oldest default token waits until the nodes no longer count its requests.
        """
        from waypost._compat.agent.app import REFRESH_S

        if len(self._in_use_until_s) == CREDENTIALS_MAX - 1:
            await advance(max(0, self._in_use_until_s.pop(0) - self.world.elapsed_s))
        names, self._unrotated = [*self._unrotated, _APPS], []
        for name in names:
            await self._set_token(AccessRequest("rotate", name, ms=_OVERLAP_MS))
        self._write(_APPS, self._tokens[_APPS])
        self._in_use_until_s.append(self.world.elapsed_s + REFRESH_S + RECENT_S)

    async def rotate_secret(self) -> None:
        """Begin a rotation of the cluster secret. The clients keep the old fingerprint.

        Only the first call has an effect, because the rotation is never finished.
        """
        if not self._has_rotated_secret:
            self._has_rotated_secret = True
            await self._request(request_access, AccessRequest("rotate-secret"), needs_all=True)

    async def switch_engine(self) -> None:
        """Switch between Raft and Multi-Paxos."""
        node = await self._ready_node()
        engine = "paxos" if node.server.node.engine.status.engine == "raft" else "raft"
        await self._request(
            request_cluster, ClusterRequest("switch", engine=engine), needs_all=True
        )

    async def apply(self, *, automatic: bool = False) -> None:
        """Declare the services, and give the trust rule a grant that no client needs."""
        grants = Grants(("{name}",), ("*",), keys_read=(f"unused-{next(self._numbers)}/",))
        claims = (("sub", "{name}"),)
        rule = TrustRule("login", Issuer.URL, Issuer.AUDIENCE, claims, grants, LOGIN_S * 1000)
        trust = {}
        for issuer in self.of(Issuer):
            trust[rule.name] = replace(rule, jwks_file=str(issuer.keys_file))
        services = dict.fromkeys(self._apis, DeclaredService(automatic=automatic))
        request = ConfigurationRequest("apply", Apply("git", services, trust=trust, prunes=True))
        await wait_until(lambda: self._request(request_configuration, request), timeout_s=_READY_S)

    async def reuse_address(self, lost: Provider, *, registers: bool) -> None:
        """Start a program of the service "other" at the address of a lost provider."""
        kind = PythonProvider if registers else Provider
        program = kind(f"other-{next(self._numbers)}", lost.machine, "other", "1", lost.port)
        if isinstance(program, PythonProvider):
            program.registry = await self._credential(program.service)
            program.on_drained = self._check_drain
            self.all_providers.append(program)
        await self._start(program)

    async def identity(self, name: str, grants: Grants) -> str:
        """Create an identity, and return its connection string."""
        await self._allow(name, grants)
        return self._connection_string(self._tokens[name])

    def operator_at(self, node: Node) -> str:
        """Return the connection string that an operator has on a node's machine."""
        state = node.server.node
        return f"{operator_token(state.operator_keys[0])}@{node.address}#{state.fingerprint}"

    # Faults, each of which lasts until the end of its ``with`` block

    @contextmanager
    def killed(self, *programs: Program) -> Iterator[None]:
        with self._fault("kill", programs):
            for program in programs:
                program.process.kill()
            yield
            for program in programs:
                program.launch()

    @contextmanager
    def powered_off(self, *programs: Program) -> Iterator[None]:
        """Cut the power of the programs' machines. Their disks lose no data."""
        with self._fault("power", programs := self.neighbors(programs)):
            for machine in dict.fromkeys(each.machine for each in programs):
                self.world.cut_power(machine)
            yield
            for program in programs:
                program.launch()

    @contextmanager
    def lost(self, provider: Provider, kind: Literal["kill", "power"]) -> Iterator[None]:
        """End all programs on a provider's machine for good. Replace the provider in the block."""
        with self._fault(kind, programs := self.neighbors([provider])):
            if kind == "power":
                self.world.cut_power(provider.machine)
            for program in programs:
                program.process.kill()
                self.programs.remove(program)
            provider.stopping_s, provider.is_lost = self.world.elapsed_s, True
            yield
            provider.removed_s = self.world.elapsed_s

    @contextmanager
    def paused(self, *programs: Program) -> Iterator[None]:
        with self._fault("pause", programs):
            for program in programs:
                program.process.pause()
            yield
            for program in programs:
                program.process.resume()

    @contextmanager
    def hung(self, provider: Provider) -> Iterator[None]:
        """Let a provider ignore its calls, while the registry still finds it healthy."""
        with self._fault("hang", [provider]):
            provider.hangs = True
            yield
            provider.hangs = False

    @contextmanager
    def cut_off(self, *programs: Program, **options: Any) -> Iterator[None]:
        """Cut the links from the programs' machines to the nodes. See ``Network.cut``."""
        with self._fault("cut", self.neighbors(programs)):
            machines = dict.fromkeys(each.machine for each in programs)
            link = self.world.network.cut(machines, [n.machine for n in self.nodes], **options)
            yield
            link.repair()

    @contextmanager
    def isolated(self, node: Node) -> Iterator[None]:
        """Cut a node off from the other nodes and from etcd, but not from its clients."""
        with self._fault("cut", [node]):
            others = [each.machine for each in (*self.nodes, *self.of(Etcd))]
            link = self.world.network.cut([node.machine], others)
            yield
            link.repair()

    def slow_down_clients(self, condition: ClientCondition) -> None:
        """Put all machines without a node far away from the nodes, or make them busy, for good."""
        numbered = [f"{kind}-{number}" for kind in ("host", "python") for number in range(1, 20)]
        machines = ["test", "client", *numbered]
        if condition == "distant":
            nodes = [node.machine for node in self.nodes]
            self.world.network.cut(machines, nodes, delay_s=0.4, is_steady=True)
        elif condition == "starved":
            self.world.starvation_s = dict.fromkeys(machines, 0.05)

    def neighbors(self, programs: Sequence[Program]) -> list[Program]:
        """Return all programs on the machines of some programs."""
        machines = {each.machine for each in programs}
        return [each for each in self.programs if each.machine in machines]

    def is_down(self, program: Program) -> bool:
        """Return True while a program is being restarted, or a fault has stopped it."""
        return any(each.stops(program) and each.ended_s == math.inf for each in self.faults)

    @contextmanager
    def _fault(self, kind: FaultKind, programs: Sequence[Program]) -> Iterator[None]:
        self.faults.append(fault := Fault(kind, programs, self.world.elapsed_s))
        yield
        fault.ended_s = self.world.elapsed_s

    async def _start(self, *programs: Program) -> None:
        self.programs += programs
        for program in programs:
            program.launch()
        for program in programs:
            await self._ready(program)

    async def _ready(self, program: Program) -> None:
        """Wait until a program is ready or has been removed. Fail early if it has crashed."""

        def is_done() -> bool:
            if program not in self.programs:
                return True
            assert program.process.is_alive or self.is_down(program), self.world.errors
            return program.is_ready

        await wait_until(is_done, f"{program} is ready", timeout_s=_READY_S)

    async def _python_consumer(self, number: int, services: Sequence[str]) -> PythonConsumer:
        consumer = PythonConsumer(f"python-{number}", "", services)
        consumer.registry = await self._credential("shop")
        consumer.cache_dir, consumer.policy = self._directory / consumer.name, self.policy
        return consumer

    def _check_drain(self, provider: PythonProvider, result: Drained) -> None:
        """Record the consumers that have missed a drain, if the drain reports success."""
        self.world.note(str(result))
        consumers = [each for each in self.of(PythonConsumer) if provider.service in each.services]
        if not (result.unseen or result.unreached):
            self.missed_drains += (
                MissedDrain(each, provider, self.world.elapsed_s, result.watchers >= len(consumers))
                for each in consumers
                if each.is_ready and each.may_call(provider.registration.instance)
            )

    async def _free_machine(self) -> str:
        """Return a machine that runs only an agent."""
        for agent in self.of(Agent):
            if self.neighbors([agent]) == [agent] and not self.is_down(agent):
                return agent.machine
        await self._start_agent(machine := f"host-{next(self._numbers)}")
        return machine

    async def _start_agent(self, machine: str) -> None:
        await self._allow(name := f"agent-{machine}", Grants(agent=(machine,)))
        registry = self._connection_string(self._tokens[name])
        await self._start(Agent(machine, registry, self._directory / name, self._directory / _APPS))

    async def _credential(self, name: str) -> Callable[[], str]:
        """Return a function that returns an application's current connection string."""
        if issuers := self.of(Issuer):
            file = issuers[0].file_of(name)
            return lambda: self._connection_string(f"jwt:{file}")
        if name not in self._tokens:
            await self._allow(name, Grants(register=(name,), resolve=("*",)))
            self._unrotated.append(name)
        return lambda: self._connection_string(self._tokens[name])

    def _connection_string(self, token: str) -> str:
        return f"{token}@{','.join(node.address for node in self.nodes)}#{self._fingerprint}"

    async def _allow(self, name: str, grants: Grants) -> None:
        await self._set_token(AccessRequest("allow", name, grants, replaces=True))

    async def _set_token(self, request: AccessRequest) -> None:
        while True:
            token = secrets.token_hex()
            if await self._request(request_access, replace(request, sha256=sha256_of(token))):
                self._tokens[request.name] = token
                return

    async def _request(self, send: _Send, request: object, *, needs_all: bool = False) -> bool:
        """Send a request to a random node. Record a failure, and wait before returning False."""
        node, began_s = await self._ready_node(), self.world.elapsed_s
        try:
            await send(self.operator_at(node), request)
        except WaypostError as error:
            self.world.note(f"gets {error!r} from {node}")
            failure = FailedRequest(node, began_s, self.world.elapsed_s, error, needs_all)
            self.failed_requests.append(failure)
            await advance(2)
            return False
        return True

    async def _ready_node(self) -> Node:
        assert self.nodes, "The deployment has no nodes. Call start_cluster first."
        ready = await wait_until(lambda: [n for n in self.nodes if n.is_ready], timeout_s=_READY_S)
        return self.world.main.rng.choice(ready)

    def _write(self, name: str, text: str) -> Path:
        (path := self._directory / name).touch(0o600)
        path.write_text(text)
        return path
