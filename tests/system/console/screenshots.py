"""Take screenshots of every console page, on three real nodes with real traffic.

Run ``python -m tests.system.console.screenshots FOLDER [--services 1000] [--seconds 180]``. With
``--docs``, the script takes only the pictures of the documentation, as ``make images`` does.
"""

import argparse
import asyncio
import itertools
import resource
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import httpx2

from tests.support import applications
from tests.support.access import act_for
from tests.support.browser import chromium, faults_of
from tests.support.nodes import server_in_thread
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import WAYPOST, run_process
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.console.long_names import LONG_VIEWS, add_long_names
from tests.system.console.shop import SHOP, Service, Shop, shop_of
from waypost import Registration
from waypost._base.protocol.native.commands import Attach, Command, RecordRun

WIDTHS = 1280, 390
SET_THEME = """(theme) => {
    localStorage.waypostTheme = theme;
    dispatchEvent(new Event("refresh"));
}"""
DOCS_VIEWS = ("service?service=orders", "overview", "dependencies", "cluster")
"""The service comes first, because its picture has to show the rollout before it completes."""
DOCS_SIZE = {"width": 1400, "height": 812}


async def declare(cluster: ClusterProcesses) -> None:
    """Declare a service with a minimum of instances."""
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "waypost.toml")
        config.write_text("source = 'shop'\n[services.orders]\nmin_instances = 4\n")
        options = "--server", cluster.nodes["a"].address
        result = await asyncio.to_thread(run_process, [*WAYPOST, "apply", str(config), *options])
        assert result.code == 0, result


async def deploy(shop: Shop, http: httpx2.AsyncClient, seconds: float) -> None:
    """Give the pages something to show: keys, a clean shutdown, a rollback and a rollout."""

    async def roll_out(version: str, numbers: range, service: Service) -> list[Registration]:
        added = [await shop.add("orders", number, service, version) for number in numbers]
        plan = {"version": version, "hold_ms": round(seconds * 170)}
        (await http.put("rollouts/orders", json=plan)).raise_for_status()
        return added

    async def wait_for_rollout(condition: Callable[[Any], bool], stage: str) -> None:
        async def is_reached() -> bool:
            return condition((await http.get("rollouts/orders")).json())

        await wait_until(is_reached, f"the rollout reaches {stage}", timeout_s=TIMEOUT_S + seconds)

    # The pauses space the events out on the charts.
    for number in range(70):
        body = {"key": f"config/flag-{number}", "value": "on", "revision": 0}
        (await http.post("keys", json=body)).raise_for_status()
    await asyncio.sleep(seconds * 0.2)
    faulty = await roll_out("2.15", range(5, 7), SHOP["orders"]._replace(error_rate=0.2))
    await wait_for_rollout(lambda rollout: rollout["state"] != "running", "the rollback")
    await asyncio.sleep(seconds * 0.1)
    for instance in faulty:
        await instance.deregister()
    await asyncio.sleep(seconds * 0.1)
    await roll_out("2.16", range(7, 11), SHOP["orders"]._replace(latency_ms=12))
    await wait_for_rollout(lambda rollout: rollout["step"] >= 2, "the third step")
    await asyncio.sleep(seconds * 0.08)  # About half of the last step.


def photograph(url: str, folder: Path, only: str) -> None:
    """Take pictures of each page at both widths and in both themes, and print its faults."""
    add_long_names(url)
    with chromium() as page:
        for view in (*LONG_VIEWS, "service?service=stock", "dependencies?service=accounts"):
            name = "".join(each if each.isalnum() else "-" for each in view)[:40]
            if only not in name:
                continue
            page.goto("about:blank")  # Otherwise, the previous view would match the selector.
            page.goto(f"{url}#/{view}")
            page.wait_for_selector("main section")
            page.get_by_text("Drawing the graph").wait_for(state="hidden")
            for width, theme in itertools.product(WIDTHS, ("light", "dark")):
                page.set_viewport_size({"width": width, "height": 800})
                page.evaluate(SET_THEME, theme)
                page.screenshot(path=folder / f"{name}-{width}-{theme}.png", full_page=True)
                print(name, width, theme, *faults_of(page)[:5], flush=True)


def photograph_for_docs(url: str, folder: Path) -> None:
    with chromium() as page:
        page.set_viewport_size(DOCS_SIZE)
        page.emulate_media(color_scheme="dark")
        for view in DOCS_VIEWS:
            page.goto("about:blank")  # Otherwise, the previous view would match the selector.
            page.goto(f"{url}#/{view}")
            page.wait_for_selector("main section")
            page.get_by_text("Drawing the graph").wait_for(state="hidden")
            page.screenshot(path=folder / f"console-{view.partition('?')[0]}.png")


def photograph_application(folder: Path) -> None:
    """Take the picture of a deployed application, one of whose machines is off.

    A real deploy needs machines with systemd, so a separate node gets its record and its replicas.
    """
    record = applications.shop(
        applications.placed("api", "m1", "m2", "m3", replicas=2),
        applications.placed("mail", "m1", "m2"),
        applications.placed("backup", "m2", is_scheduled=True),
    )
    session = Attach("workers", "elsewhere", 600_000, 600_000)
    commands: list[Command] = [
        applications.DECLARATIONS,
        session,
        RecordRun("backup", "1", "m2", applications.CURRENT, exit_code=0),
    ]
    for machine in "m1", "m2":
        commands.append(applications.api_replica(machine, number=1))
        commands.append(applications.api_replica(machine, number=2))
        commands.append(RecordRun("mail", machine, machine, applications.CURRENT, session.session))

    with server_in_thread() as node, chromium() as page:
        node.submit(node.server.registry.write(commands)).result()
        node.submit(applications.store_record(node.server, record)).result()

        page.set_viewport_size(DOCS_SIZE | {"height": 400})
        page.emulate_media(color_scheme="dark")
        page.goto(f"http://{node.server.http_address}/#/applications")
        page.wait_for_selector("main section")
        page.screenshot(path=folder / "console-applications.png")


async def run(cluster: ClusterProcesses, options: argparse.Namespace) -> None:
    url = f"http://{cluster.nodes['a'].http}/"
    async with AsyncExitStack() as stack:
        http = await stack.enter_async_context(
            httpx2.AsyncClient(base_url=f"{url}api/v1", timeout=TIMEOUT_S)
        )
        await cluster.leader()
        shop = Shop(cluster.addresses, stack)
        await shop.open(shop_of(options.services))
        await declare(cluster)
        await deploy(shop, http, options.seconds)
        if options.docs:
            await asyncio.to_thread(photograph_for_docs, url, options.folder)
        else:
            await asyncio.to_thread(photograph, url, options.folder, options.only)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--services", type=int, default=len(SHOP))
    parser.add_argument(
        "--seconds", type=float, default=180, help="how long the traffic runs first"
    )
    parser.add_argument("--only", default="", help="a part of the names of the wanted pages")
    parser.add_argument("--docs", action="store_true", help="take the documentation's pictures")
    options = parser.parse_args()
    act_for(None)
    print(f"Running traffic for about {options.seconds:.0f} seconds.", flush=True)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with tempfile.TemporaryDirectory() as directory:
        cluster = ClusterProcesses(Path(directory), "--backup-dir", f"{directory}/backups")
        with cluster:
            asyncio.run(run(cluster, options))

    if options.docs:
        photograph_application(options.folder)


if __name__ == "__main__":
    main()
