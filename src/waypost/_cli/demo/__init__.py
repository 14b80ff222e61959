"""The ``waypost demo`` commands, which demonstrate Waypost's guarantees on a live system.

Nothing is simulated. Registries and providers run as separate processes and are killed with
SIGKILL. Every check is evaluated and every number is measured during the run.

``run_demo`` gives a scenario (``scenario``, ``cluster_scenario`` or ``playground``) its
``processes`` and its ``screen``. The scenario starts nodes and providers, calls them with
``traffic``, and checks what happens.
"""

import sys
from collections.abc import Awaitable, Callable
lazy import asyncio
lazy import logging
lazy import os
lazy import tempfile

import click

from waypost._cli import exits
from waypost.errors import WaypostError
lazy from waypost._base.os import signals
lazy from waypost._cli.demo.cluster_scenario import run_cluster_scenario
lazy from waypost._cli.demo.playground import run_playground
lazy from waypost._cli.demo.processes import DemoFailure, DemoProcesses
lazy from waypost._cli.demo.scenario import run_scenario
lazy from waypost._cli.demo.screen import DemoScreen


@click.group(invoke_without_command=True)
@click.pass_context
def demo(context: click.Context) -> int:
    """Kill a provider and the registry, roll out a faulty version, and call through the proxy.

    The demo takes about 30 seconds. It uses free ports and a temporary directory, and cleans up
    when it exits.

    \b
    Exit codes: 0 all checks passed, 5 a check failed.
    """
    if context.invoked_subcommand is not None:
        return exits.OK

    return run_demo(run_scenario)


@demo.command("cluster")
def cluster() -> int:
    """Demonstrate failover in a three-node cluster.

    The demo kills the leader, switches from Raft to Paxos and back, and replaces a node that lost
    its disk, all under load. It takes less than a minute, uses free ports and a temporary
    directory, and cleans up when it exits.

    \b
    Exit codes: 0 all checks passed, 5 a check failed.
    """
    return run_demo(run_cluster_scenario)


@demo.command("console")
def console() -> int:
    """Explore the web console with a sample cluster.

    The demo runs three nodes and the services of a small online shop until you press Ctrl-C. You
    can kill the leader from the console and watch the cluster recover.
    """
    return run_demo(run_playground)


def run_demo(run_scenario: Callable[[DemoScreen, DemoProcesses, str], Awaitable[None]]) -> int:
    """Run a scenario in a temporary directory, clean up, and return the exit code."""
    # Silence the client library's warnings, because the demo prints its own messages about
    # disconnects and other failures.
    logging.getLogger("waypost").addHandler(logging.NullHandler())

    # All traffic is local, and third-party clients would send even that through a proxy.
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]

    # The demo has its own registry, in which every API must find the services under the same names.
    for name in "WAYPOST_OVERRIDE", "WAYPOST_REGISTER", "WAYPOST_NAMESPACE":
        os.environ.pop(name, None)

    screen = DemoScreen()

    async def play(processes: DemoProcesses, directory: str) -> None:
        task = asyncio.current_task()
        assert task is not None
        signals.on_signals((*signals.STOP, *signals.HANGUP), lambda _: task.cancel())
        await run_scenario(screen, processes, directory)

    with tempfile.TemporaryDirectory(prefix="waypost-demo-") as directory:
        processes = DemoProcesses(directory)
        try:
            asyncio.run(play(processes, directory))
        except (DemoFailure, WaypostError) as failure:
            print(f"waypost: The demo stopped early. {failure}", file=sys.stderr)
            for line in processes.last_errors():
                print(f"    {line}", file=sys.stderr)
            return exits.NOT_AS_WANTED
        except asyncio.CancelledError:
            return exits.INTERRUPTED
        finally:
            processes.end()

    return exits.NOT_AS_WANTED if screen.broken else exits.OK
