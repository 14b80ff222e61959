"""The scenario of ``waypost demo``.

Each step makes one change to a system under traffic, waits for a condition, and checks a documented
guarantee. Fixed delays are used only to observe the system over a period of time.
"""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import httpx2

from waypost._base.net.free_ports import free_ports
from waypost._cli.demo.processes import (
    WAIT_S_MAX,
    DemoFailure,
    DemoProcess,
    DemoProcesses,
    until,
    until_given,
)
from waypost._cli.demo.provider import FAULTY
from waypost._cli.demo.screen import DemoScreen, ms_since, s_since
from waypost._cli.demo.traffic import Sample, Traffic
from waypost._client.connect import connect
from waypost._client.consumer.service_handle import Service
from waypost._client.registry import Registry
from waypost.errors import Unavailable

SERVICE: Final = "hello"

# The demo's load balancing policy. Round robin spreads calls evenly, so uneven shares indicate a
# real problem, except in slow start.
POLICY: Final = "round_robin"

# The lease duration of the providers. One step of the demo waits for a full lease period, so a
# short lease keeps the demo fast.
LEASE_S: Final = 3

# How soon the consumer must stop calling a killed provider. It is shorter than the lease, so the
# check passes only if the failure is detected before the lease expires.
NOTICED_S_MAX: Final = 1.0

# How long to observe the system to confirm that it is stable. The consumer makes hundreds of calls
# in this time.
WATCHED_S: Final = 2.0

# The minimum fraction of calls that each of the two providers must receive. An even split is 0.5.
# The threshold is lower to allow for random variation.
SHARE_MIN: Final = 0.4

VERSION: Final = "1.0"

# How long to wait for the rollback, which usually takes about ten seconds.
ROLLBACK_S_MAX: Final = 60.0

# The number of calls through the proxy, which is enough to reach every instance that it uses.
PROXY_CALLS: Final = 50

# How long after its last call a drained provider is taken to have no calls in flight.
_IDLE_S: Final = 0.1

NEXT: Final = """
Next steps:
  waypost serve --data-dir ./registry          Start your own registry
  waypost run web -- CMD                       Run and register a program
  waypost run --upstream web:9000 -- CMD       Call it from any language
  waypost watch                                Watch instances change
  waypost --help                               List all commands"""


async def run_scenario(screen: DemoScreen, processes: DemoProcesses, directory: str) -> None:
    """Run the scenario. Raise ``DemoFailure`` if it cannot continue."""
    began = time.monotonic()
    scenario = _Scenario(screen, processes)
    await scenario.begin()
    async with connect(scenario.server, cache_dir=Path(directory) / "cache") as registry:
        await scenario.go_on(registry)
    screen.end(time.monotonic() - began, NEXT)


class _Scenario:
    """The steps of the demo, and the state that they share.

    ``begin`` starts the registry's process. ``go_on`` gets a client of that registry, and sets the
    attributes that depend on it. Times such as ``began`` are values of ``time.monotonic()``.
    """

    def __init__(self, screen: DemoScreen, processes: DemoProcesses) -> None:
        self._screen = screen
        self._processes = processes
        self._registry_process: DemoProcess

        # The providers in the order of their starts, without the one that step 2 kills.
        self._providers: list[DemoProcess] = []

        self._registry: Registry
        self._service: Service  # The consumer's view of the providers.
        self._traffic: Traffic  # The consumer's continuous calls, with a sample for each call.
        (self._port,) = free_ports(1)  # The registry needs the same port after its restart.
        self.server = ""  # The registry's address, once it has started.

    async def begin(self) -> None:
        screen = self._screen
        screen.act("1. Start a registry, two providers and a consumer")
        began = time.monotonic()
        self._registry_process = await self._processes.start_registry("--port", str(self._port))
        self.server = self._registry_process.ready["native"]
        ready = ms_since(began)

        screen.narrate(
            f"The registry (pid {self._registry_process.process.pid}) started on {self.server} in "
            f"{ready} and stores its data on disk"
        )
        screen.measured("Time to start a new registry", ready)

    async def go_on(self, registry: Registry) -> None:
        """Start the providers and the traffic, then run the remaining steps."""
        self._registry = registry
        await asyncio.gather(*(self._add_provider(f"hello-{n}") for n in (1, 2)))

        self._service = registry.service(SERVICE, POLICY)
        self._traffic = Traffic(self._service)
        async with self._traffic.running(self._screen.show(self._traffic)):
            await self._check_shared_traffic()
            await self._kill_a_provider()
            await self._kill_the_registry()
            await self._drain_a_provider()
            await self._roll_out_a_faulty_version()
        await self._call_through_the_proxy()

    async def _check_shared_traffic(self) -> None:
        await until(lambda: len(self._traffic.shares_since(0)) == 2, "calls to both providers")
        began = time.monotonic()
        await asyncio.sleep(WATCHED_S)
        shares = self._traffic.shares_since(began)
        self._screen.check(
            "Calls are spread evenly over both providers: " + _shares_text(shares),
            len(shares) == 2 and min(shares.values()) >= SHARE_MIN,
        )
        self._check_no_failure("in normal operation", began)

    async def _kill_a_provider(self) -> None:
        screen = self._screen
        processes = self._processes
        traffic = self._traffic
        victim, other = self._providers
        screen.act(f"2. Kill the provider {victim.name} (kill -9 {victim.process.pid})")

        killed = time.monotonic()
        processes.kill(victim)
        await until(lambda: victim.name not in self._usable(), "the consumer to detect the failure")
        noticed = time.monotonic()

        duration = f"{(noticed - killed) * 1000:.0f} ms"
        screen.check(
            f"The consumer stopped calling {victim.name} after {duration}",
            noticed - killed < NOTICED_S_MAX,
        )
        screen.measured("Time until the consumer dropped the killed provider", duration)

        await asyncio.sleep(WATCHED_S)
        meanwhile = traffic.during(killed, noticed)
        failed = sum(bool(sample.error) for sample in meanwhile)
        screen.narrate(f"{failed} of {len(meanwhile)} calls failed during that time")
        screen.measured("Calls that failed during that time (without retries)", str(failed))
        self._check_no_failure("after that", noticed)

        shares = traffic.shares_since(noticed)
        screen.check(f"All traffic now goes to {other.name}", list(shares) == [other.name])

        await until(lambda: victim.name not in self._known(), "the provider to be deregistered")
        screen.narrate(
            f"The registry deregistered {victim.name} {s_since(killed)} after the kill (the grace "
            "period is 2 s)"
        )

        self._providers = [other]
        began = time.monotonic()
        newcomer = await self._add_provider("hello-3")
        await until(
            lambda: newcomer.name in traffic.shares_since(began),
            "the first call to the new provider",
        )

        called = min(sample.ended for sample in _calls_to(traffic, newcomer, began))
        duration = f"{(called - began) * 1000:.0f} ms"
        screen.narrate(f"{newcomer.name} served its first call {duration} after it was started")
        screen.measured("Time from starting a provider to its first call", duration)

    async def _kill_the_registry(self) -> None:
        screen = self._screen
        traffic = self._traffic
        before = await self._registry.status()
        known = await self._instances()
        pid = self._registry_process.process.pid
        screen.act(f"3. Kill the registry (kill -9 {pid})")

        killed = time.monotonic()
        self._processes.kill(self._registry_process)
        await until(lambda: self._service.source == "cache", "the consumer to detect the failure")

        await asyncio.sleep(WATCHED_S)
        shares = traffic.shares_since(killed)
        # The shares can be uneven, because the new provider may still be in slow start.
        screen.check(
            f"Traffic continues using the cached instances: {_shares_text(shares)}",
            shares.keys() == {provider.name for provider in self._providers},
        )

        result = await self._registry.resolve(SERVICE)
        screen.check(
            f"Lookups report their source and age: {result.source}, {result.age:.1f} s old",
            result.source == "cache" and len(result.records) == len(self._providers),
        )

        await self._restart_the_registry()
        screen.measured("Registry downtime", s_since(killed))
        self._check_no_failure("while the registry was down", killed)

        after = await self._registry.status()
        recovered = await self._instances()
        screen.check(
            f"No data was lost (revision {before.revision} before the kill, {after.revision} now)",
            after.revision >= before.revision and after.cluster == before.cluster,
        )
        screen.check("Both instances survived without a restart", known == recovered)
        screen.measured(
            "Instances lost when the registry was killed",
            f"{len(known - recovered)} of {len(known)}",
        )

        screen.narrate(
            f"Waiting longer than the {LEASE_S:g} s lease, which expires unless a provider has "
            "reconnected"
        )
        waiting_since = time.monotonic()
        await asyncio.sleep(LEASE_S + 0.5)
        screen.check(
            "Both providers reconnected automatically and are still registered",
            known == await self._instances() and len(self._usable()) == len(known),
        )
        self._check_no_failure("after the restart", waiting_since)

    async def _restart_the_registry(self) -> None:
        screen = self._screen
        began = time.monotonic()
        self._registry_process = await self._processes.start_registry("--port", str(self._port))
        ready = ms_since(began)

        screen.narrate(
            f"The registry (pid {self._registry_process.process.pid}) restarted in {ready}"
        )
        screen.measured("Time to restart the registry and recover its data", ready)

        began = time.monotonic()
        await until(lambda: self._service.source == "follower", "the consumer's watch to resume")
        await until_given(self._are_all_connected, "all clients to reconnect")
        duration = ms_since(began)
        screen.narrate(f"All clients had reconnected {duration} later")
        screen.measured("Time for all clients to reconnect", duration)

    async def _drain_a_provider(self) -> None:
        screen = self._screen
        traffic = self._traffic
        leaving = self._providers[-1]
        screen.act(f"4. Drain and stop the provider {leaving.name}")

        began = time.monotonic()
        drained = await self._registry.drain(SERVICE, leaving.name)
        duration = ms_since(began)
        screen.check(
            f"{drained.watchers - drained.unseen} of {drained.watchers} watchers confirmed the "
            f"drain within {duration}",
            drained.unseen == 0 and drained.watchers > 0,
        )
        screen.measured("Time until all watchers confirmed the drain", duration)

        done = time.monotonic()

        def is_idle() -> bool:
            calls = _calls_to(traffic, leaving, began)
            return all(sample.ended < time.monotonic() - _IDLE_S for sample in calls)

        await until(is_idle, "the calls in flight to finish")

        code = await self._processes.dismiss(leaving)
        await until(lambda: leaving.name not in self._known(), "the provider to be deregistered")

        await asyncio.sleep(WATCHED_S / 2)
        screen.check(
            f"{leaving.name} received no calls after the drain and exited cleanly",
            code == 0 and not _calls_to(traffic, leaving, done),
        )
        self._check_no_failure("during the drain", began)

    async def _roll_out_a_faulty_version(self) -> None:
        screen = self._screen
        traffic = self._traffic
        screen.act(f"5. Roll out version {FAULTY}, which fails every third call")

        began = time.monotonic()
        screen.narrate(f"waypost rollout {SERVICE} --to {FAULTY}")
        status = await self._registry.start_rollout(SERVICE, FAULTY)
        faulty = await self._add_provider("hello-4", FAULTY)

        with suppress(TimeoutError):
            async with asyncio.timeout(ROLLBACK_S_MAX):
                await self._registry.wait_for_rollout(status)
        status = await self._registry.rollout(SERVICE)
        duration = s_since(began)
        ended = time.monotonic()

        screen.check(
            f"The registry rolled it back by itself after {duration}",
            status.state == "rolled_back",
        )
        screen.narrate(status.why or status.waiting)
        screen.measured("Time until the faulty version was rolled back", duration)

        share = len(_calls_to(traffic, faulty, began)) / len(traffic.since(began))
        screen.measured("Calls that reached the faulty version", f"{share:.1%}")

        await asyncio.sleep(WATCHED_S / 2)
        screen.check(
            f"All traffic goes to version {VERSION} again", not _calls_to(traffic, faulty, ended)
        )
        self._check_no_failure("after the rollback", ended)

    async def _call_through_the_proxy(self) -> None:
        screen = self._screen
        screen.act("6. Call through the proxy, as a program in any language does")

        survivor = self._providers[0]
        newcomer = await self._add_provider("hello-5")
        good = {survivor.name: survivor, newcomer.name: newcomer}

        (port,) = free_ports(1)
        upstream = f"{SERVICE}:{port}"
        url = f"http://127.0.0.1:{port}/"
        screen.narrate(f"waypost proxy {upstream}")
        await self._processes.start_program(
            "proxy", "waypost", "proxy", upstream, "--server", self.server
        )

        reached = await _responders(url)
        screen.check(
            f"{PROXY_CALLS} plain GETs of {url} reached only version {VERSION}: "
            + ", ".join(sorted(set(reached))),
            set(reached) <= good.keys(),
        )

        busiest = max(good, key=reached.count)
        victim = good.pop(busiest)
        self._processes.kill(victim)
        (other,) = good
        screen.check(
            f"After a kill of {victim.name}, {other} served all of the next {PROXY_CALLS} calls",
            set(await _responders(url)) == {other},
        )

    # Helpers

    async def _add_provider(self, name: str, version: str = VERSION) -> DemoProcess:
        began = time.monotonic()
        provider = await self._processes.start_program(
            name, "waypost._cli.demo.provider", self.server, SERVICE, name, str(LEASE_S), version
        )
        self._providers.append(provider)
        self._screen.narrate(
            f"Provider {name} (pid {provider.process.pid}, port {provider.ready['port']}) started "
            f"and registered in {ms_since(began)}"
        )
        return provider

    def _usable(self) -> set[str]:
        """Return the ids of the instances that the consumer may call."""
        return {instance.id for instance in self._service.instances}

    def _known(self) -> set[str]:
        """Return the ids of all instances that the consumer knows, whatever their health."""
        return {record.instance.id for record in self._service.records}

    async def _instances(self) -> set[tuple[str, int, int]]:
        """Read the (id, port, incarnation) of each non-suspect instance from the registry."""
        result = await self._registry.resolve(SERVICE, health="any", consistency="linearizable")
        return {
            (record.instance.id, record.instance.port, record.instance.incarnation)
            for record in result.records
            if not record.suspect
        }

    async def _are_all_connected(self) -> bool:
        """Return True if the registry has a connection for each provider and for the consumer."""
        try:
            status = await self._registry.status()
        except Unavailable:
            return False
        return status.connections >= len(self._providers) + 1

    def _check_no_failure(self, when: str, began: float) -> None:
        self._screen.check_no_failure(self._traffic, when, began)


async def _responders(url: str) -> list[str]:
    """Call a URL without Waypost's client, and return the provider's name for each call."""
    try:
        async with httpx2.AsyncClient(timeout=WAIT_S_MAX) as http:
            return [(await http.get(url)).raise_for_status().text for _ in range(PROXY_CALLS)]
    except httpx2.HTTPError as error:
        raise DemoFailure(f"A call through the proxy failed with {error!r}.") from None


def _calls_to(traffic: Traffic, provider: DemoProcess, began: float) -> list[Sample]:
    return [sample for sample in traffic.since(began) if sample.instance == provider.name]


def _shares_text(shares: dict[str, float]) -> str:
    return ", ".join(f"{name} {share:.0%}" for name, share in shares.items())
