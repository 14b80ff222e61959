"""The ``waypost bench`` commands, which measure throughput and latency.

The benchmarks run against the registry given by ``--server``. They register instances of services
named ``bench-*`` and remove them afterwards. Results depend on the machine and its current load, so
only compare runs that were made back to back.
"""

import asyncio
import functools
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import click
import msgspec

from waypost._balance import POLICIES, PolicyName, ServicePool
from waypost._cli import exits, output
from waypost._cli.bench.load import (
    BenchConnection,
    NextRequest,
    Tally,
    connect_all,
    fan_out,
    registrations,
    renewals,
    resolves,
    under_load,
)
from waypost._cli.options import json_option, server_option, with_options
from waypost._cli.terminal import warn
from waypost._client.rng import random
from waypost._protocol import wire
from waypost._protocol.commands import Deregister, Register
from waypost._protocol.connection_string import ConnectionString, parse_connection_string
from waypost._server.runtime.event_loop import new_event_loop
from waypost.errors import Unavailable
from waypost.model import Instance, Record

SERVICES: Final = 100
"""The number of services in the write benchmark. Each service gets about 100 instances."""
INSTANCES: Final = 10_000
"""The number of distinct instance ids in the write benchmark.

Ids are reused, so the catalog does not grow without limit.
"""


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    bench: str
    ops_per_s: float
    p50_ms: float
    p99_ms: float
    operations: int
    seconds: float
    connections: int
    window: int
    errors: int
    detail: dict[str, float] = {}


@click.group(short_help="Benchmark a registry.")
def bench() -> None:
    """Measure the throughput and latency of a registry."""


def _measures(
    connections: int, window: int
) -> Callable[[Callable[..., Coroutine[Any, Any, Measured]]], Callable[..., int]]:
    """Return a decorator that turns a benchmark coroutine into a command.

    The arguments set the default values of the ``--connections`` and ``--window`` options.
    """

    def decorate(measure: Callable[..., Coroutine[Any, Any, Measured]]) -> Callable[..., int]:
        @with_options(
            click.option(
                "--connections",
                default=connections,
                show_default=True,
                type=click.IntRange(1, 10_000),
                help="Number of connections.",
            ),
            click.option(
                "--window",
                default=window,
                show_default=True,
                type=click.IntRange(1, 4096),
                help="Number of operations in flight per connection.",
            ),
            click.option(
                "--seconds",
                default=5.0,
                show_default=True,
                type=click.FloatRange(0.1),
                help="How long to measure.",
            ),
            server_option,
            json_option,
        )
        @functools.wraps(measure)
        def command(server: str, **options: Any) -> int:
            registry = parse_connection_string(server)
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                try:
                    measured = runner.run(measure(registry, **options))
                except OSError as error:
                    raise Unavailable(
                        f"Cannot connect to the registry ({error}). Start one with 'waypost "
                        "serve', or pass its address with --server."
                    ) from None
            _print(measured)
            return exits.REFUSED if measured.errors else exits.OK

        return command

    return decorate


@bench.command()
@_measures(500, 1)
async def write(
    registry: ConnectionString, connections: int, window: int, seconds: float
) -> Measured:
    """Benchmark registrations. Every registration changes the registry's data."""
    ids = max(1, INSTANCES // connections)
    makes = [registrations(n, window, SERVICES, ids) for n in range(connections)]
    return await _load("write", registry, makes, window, seconds, with_sessions=True)


@bench.command()
@click.option("--linearizable", is_flag=True, help="Use linearizable reads.")
@_measures(64, 1)
async def resolve(
    registry: ConnectionString, connections: int, window: int, seconds: float, linearizable: bool
) -> Measured:
    """Benchmark lookups of a ten-instance service."""
    service = "bench-resolve"
    makes = [resolves(service, "linearizable" if linearizable else "default")] * connections
    async with _ten_instances(registry, service):
        return await _load("resolve", registry, makes, window, seconds, with_sessions=False)


@bench.command()
@_measures(8, 64)
async def renew(
    registry: ConnectionString, connections: int, window: int, seconds: float
) -> Measured:
    """Benchmark session renewals."""
    makes = [renewals()] * connections
    return await _load("renew", registry, makes, window, seconds, with_sessions=True)


@bench.command()
@click.option("--rate", default=20.0, show_default=True, help="Number of changes per second.")
@_measures(1000, 1)
async def watch(
    registry: ConnectionString, connections: int, window: int, seconds: float, rate: float
) -> Measured:
    """Benchmark delivering the changes of one service to many watchers.

    Each connection is one watcher. Latency is measured from the acknowledgment of a write until a
    watcher receives the change.
    """
    first = msgspec.structs.replace(registry, addresses=registry.addresses[:1])
    result = await fan_out(first, connections, seconds, rate)
    result.received.errors = result.missed + result.repeated + result.out_of_order
    detail = {"changes": result.changes, "rate": rate}
    return _measured("watch", result.received, result.seconds, connections, window, detail)


@bench.command()
@click.option(
    "--instances",
    default=1000,
    show_default=True,
    type=click.IntRange(1, 1_000_000),
    help="Number of instances to pick from.",
)
@click.option(
    "--policy",
    "policies",
    multiple=True,
    type=click.Choice(sorted(POLICIES)),
    help="A policy to measure. Can be repeated. [default: all]",
)
@click.option("--seconds", default=0.5, show_default=True, help="How long to run each policy.")
@json_option
def pick(instances: int, policies: tuple[PolicyName, ...], seconds: float) -> None:
    """Benchmark the load-balancing policies, without a registry."""
    records = [
        Record(_instance("bench-pick", n), "passing", 0, "", False, "", 1) for n in range(instances)
    ]
    for policy in policies or sorted(POLICIES):
        pool = ServicePool(policy, random=random, clock=time.perf_counter_ns)
        pool.replace(records)
        # Each sample is the duration of 1,000 picks in seconds, which is numerically equal to the
        # duration of one pick in milliseconds.
        took: list[float] = []
        end = time.perf_counter() + seconds
        while time.perf_counter() < end or not took:
            began = time.perf_counter()
            for _ in range(1000):
                pool.pick()
            took.append(time.perf_counter() - began)
        took.sort()
        _print(
            Measured(
                bench=f"pick {policy}",
                ops_per_s=round(len(took) * 1000 / sum(took), 1),
                p50_ms=round(took[len(took) // 2], 6),
                p99_ms=round(took[int(0.99 * len(took))], 6),
                operations=len(took) * 1000,
                seconds=round(sum(took), 3),
                connections=0,
                window=1,
                errors=0,
                detail={"instances": instances, "best_ns": round(took[0] * 1e6, 1)},
            )
        )


@asynccontextmanager
async def _ten_instances(registry: ConnectionString, service: str) -> AsyncGenerator[None]:
    """Register ten instances of a service for the duration of the block."""
    instances = [_instance(service, n) for n in range(10)]
    connection = BenchConnection()
    await connect_all([connection], registry)
    await connection.request(wire.WRITE, wire.encode([Register(each) for each in instances]))
    connection.close()
    yield
    connection = BenchConnection()
    await connect_all([connection], registry)
    await connection.request(
        wire.WRITE, wire.encode([Deregister(service, each.id) for each in instances])
    )
    connection.close()


def _instance(service: str, n: int) -> Instance:
    host = f"127.1.{n // 250 % 250}.{n % 250 + 1}"
    return Instance(service, f"{service}-{host}-{8000 + n}", host, 8000 + n % 50_000, weight=1.0)


async def _load(
    name: str,
    registry: ConnectionString,
    makes: Sequence[NextRequest],
    window: int,
    seconds: float,
    *,
    with_sessions: bool,
) -> Measured:
    tally, took = await under_load(
        registry, makes, window=window, seconds=seconds, with_sessions=with_sessions
    )
    if tally.errors:
        failed = output.count_text(tally.errors, "operation")
        warn(f"{failed} failed. First error: {tally.first_error}")
    return _measured(name, tally, took, len(makes), window, {})


def _measured(
    name: str, tally: Tally, took: float, connections: int, window: int, detail: dict[str, float]
) -> Measured:
    return Measured(
        bench=name,
        ops_per_s=round(tally.operations / took, 1),
        p50_ms=round(tally.percentile_ms(0.50), 3),
        p99_ms=round(tally.percentile_ms(0.99), 3),
        operations=tally.operations,
        seconds=round(took, 3),
        connections=connections,
        window=window,
        errors=tally.errors,
        detail=detail,
    )


def _print(measured: Measured) -> None:
    if not output.is_for_people():
        output.print_json(measured)
        return
    detail = "".join(f"  {key} {value:g}" for key, value in measured.detail.items())
    click.echo(
        f"{measured.bench:28} {measured.ops_per_s:>12,.0f} ops/s   "
        f"p50 {measured.p50_ms:.3f} ms   p99 {measured.p99_ms:.3f} ms   "
        f"{measured.connections} x {measured.window}{detail}"
    )
