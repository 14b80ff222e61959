"""``waypost demo``: what Waypost promises, happening.

Nothing is simulated: real registries, real providers in processes of their own, real calls, real
SIGKILLs; every claim is checked and every number measured while it runs.  Reading order:
``scenario``, ``cluster_scenario`` and ``apis_scenario`` (what happens, and what is claimed of it),
``processes``, ``provider``, ``traffic`` (the consumer), ``ledger`` (the writer), ``api_clients``,
and ``screen`` (what is shown).
"""

import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from waypost._cli import exits
from waypost.errors import WaypostError

if TYPE_CHECKING:
    from waypost._cli.demo.processes import DemoProcesses
    from waypost._cli.demo.screen import DemoScreen


@click.group(invoke_without_command=True, short_help="See it survive kills, under traffic.")
@click.pass_context
def demo(context: click.Context) -> int:
    """See it work: providers and the registry are killed, and the calls go on.

    Takes about twenty seconds, free ports and a temporary directory, and leaves nothing behind.

    \b
    Exit codes: 0 every claim was checked and held, 5 one did not.
    """
    if context.invoked_subcommand is not None:
        return exits.OK
    from waypost._cli.demo.scenario import run_scenario

    return _play(run_scenario)


@demo.command("cluster")
def cluster() -> int:
    """Three nodes: the leader is killed, Raft becomes Paxos and Raft again, a disk is lost.

    Takes less than a minute, free ports and a temporary directory, and leaves nothing behind.

    \b
    Exit codes: 0 every claim was checked and held, 5 one did not.
    """
    from waypost._cli.demo.cluster_scenario import run_cluster_scenario

    return _play(run_cluster_scenario)


@demo.command("console")
def console() -> int:
    """Three nodes and a small shop, until Ctrl-C: kill the leader from the console, and look on."""
    from waypost._cli.demo.playground import run_playground

    return _play(run_playground)


@demo.command("apis")
def apis() -> int:
    """One service through every door: native, HTTP, DNS, Consul, Eureka, Nacos, Prometheus, gRPC.

    Real clients register it and look on while an instance gets ill, is drained and is killed.
    Takes less than a minute, free ports and a temporary directory, and leaves nothing behind.

    \b
    Exit codes: 0 every claim was checked and held, 5 one did not,
    64 a client is not installed.
    """
    from waypost._cli.demo.apis_scenario import missing_clients, run_apis_scenario

    if missing := missing_clients():
        raise click.UsageError(
            f"not all clients are installed here: pip install {missing} (or, in a clone, "
            "make demo-apis)"
        )
    return _play(run_apis_scenario)


def _play(run_scenario: "Callable[[DemoScreen, DemoProcesses, str], Awaitable[None]]") -> int:
    import asyncio
    import logging
    import signal
    import tempfile

    from waypost._cli.demo.processes import DemoFailure, DemoProcesses
    from waypost._cli.demo.screen import DemoScreen

    logging.getLogger("waypost").addHandler(logging.NullHandler())  # the story tells it all
    screen = DemoScreen()

    async def play() -> None:
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        await run_scenario(screen, processes, directory)

    with tempfile.TemporaryDirectory(prefix="waypost-demo-") as directory:
        processes = DemoProcesses(directory)
        try:
            asyncio.run(play())
        except (DemoFailure, WaypostError) as failure:
            print(f"waypost: the demo stopped: {failure}", file=sys.stderr)
            for line in processes.last_errors():
                print(f"    {line}", file=sys.stderr)
            return exits.NOT_AS_WANTED
        except asyncio.CancelledError:
            return exits.INTERRUPTED
        finally:
            processes.end()
    return exits.NOT_AS_WANTED if screen.broken else exits.OK
