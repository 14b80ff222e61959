"""Run the shop on this machine. In production, systemd or Kubernetes would do this job."""

import contextlib
import fcntl
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import click
import processes
from processes import HERE, RUN

# Each node's native and HTTP port. They differ from the defaults, so another registry can run too.
NODES = {"node-a": (19301, 19501), "node-b": (19302, 19502), "node-c": (19303, 19503)}
CONSOLE = f"http://127.0.0.1:{NODES['node-c'][1]}"
PYTHON = f"{shlex.quote(sys.executable)} -u -m"
# The end of each service's 'waypost run' command.
SERVICES = {
    "storefront": f"-- {PYTHON} uvicorn storefront:app --port 0 --no-access-log",
    "catalog": f"-- {PYTHON} gunicorn catalog:app",
    "payments": f"-- {PYTHON} payments",
    "receipts": f"-- {PYTHON} celery -A receipts worker -P solo --without-mingle --without-gossip",
    "shipping": "--upstream CATALOG_URL -- node shipping.mjs",
}
FIRST_INSTANCES = ["storefront", "catalog", "catalog", "payments", "payments", "receipts"]
NODE_READY = '"event": "ready"'
REGISTERED = "Waypost registered"


def waypost(arguments: str) -> str:
    """Run a waypost command, and return its output."""
    command = [sys.executable, "-m", "waypost", *arguments.split()]
    result = subprocess.run(command, cwd=HERE, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        sys.exit(f"'waypost {arguments}' failed:\n{result.stdout}{result.stderr}")
    return result.stdout


def has_nodejs() -> bool:
    """Return True if Node.js is installed, and is new enough to have ``fetch``."""
    node = shutil.which("node")
    return bool(node and subprocess.call([node, "-e", "fetch"], stderr=subprocess.DEVNULL) == 0)


def start_node(name: str) -> None:
    members = ",".join(f"{node}=127.0.0.1:{port}" for node, (port, _) in NODES.items())
    processes.start(
        name,
        f"waypost serve --name {name} --cluster {members} --secret-file .run/secret "
        f"--data-dir .run/{name} --http-port {NODES[name][1]} --without dns",
    )


def start_cluster() -> None:
    """Start three nodes, apply the configuration, and create a token for each identity."""
    (RUN / "secret").write_text(waypost("cluster secret"))
    for node in NODES:
        start_node(node)
    processes.wait_for_all(list(NODES), NODE_READY)
    waypost("apply shop.toml --data-dir .run/node-a")
    for identity in tomllib.loads((HERE / "shop.toml").read_text())["identities"]:
        connection = waypost(f"rotate {identity} --data-dir .run/node-a")
        (RUN / f"{identity}.waypost").write_text(connection)


def start_instance(service: str, version: str, lane: str = "") -> str:
    name = f"{service}-{len(processes.names(service)) + 1}"
    options = f"--id {name} --version {shlex.quote(version)}"
    processes.start(
        name,
        f"waypost run {service} {options} {SERVICES[service]}",
        WAYPOST=f"@{RUN}/{'developer' if lane else service}.waypost",
        WAYPOST_LANE=lane,
        CATALOG_URL="http://catalog.waypost",
        SHIPPING_URL="http://shipping.waypost" if processes.names("shipping") else "",
    )
    return name


def token_of(identity: str) -> str:
    return (RUN / f"{identity}.waypost").read_text().removeprefix("WAYPOST=").partition("@")[0]


def write_environment() -> None:
    """Write the file that sets up another terminal as an admin."""
    (RUN / "env").write_text(
        f'export PATH={shlex.quote(str(Path(sys.executable).parent))}:"$PATH"\n'
        f"export WAYPOST={shlex.quote(f'@{RUN}/admin.waypost')}\n"
        f'shop() {{ {shlex.join([sys.executable, str(HERE / "shop.py")])} "$@"; }}\n'
    )


def clean_up() -> None:
    # The data is deleted anyway, so there is nothing to drain or save.
    for name in processes.names():
        processes.kill(name)
    shutil.rmtree(RUN, ignore_errors=True)


def open_shop() -> None:
    RUN.mkdir(mode=0o700)
    print("Starting a secured cluster of three nodes...", flush=True)
    start_cluster()
    print("Starting the services...", flush=True)
    if has_nodejs():
        services = ["shipping", *FIRST_INSTANCES]  # The storefront's settings depend on shipping.
    else:
        services = FIRST_INSTANCES
        print("The shop runs without shipping, which needs Node.js 18 or later.", flush=True)
    for name in [start_instance(service, "1.0") for service in services]:
        processes.wait_for_output(name, REGISTERED)
    processes.start(
        "customers", f"waypost run -- {PYTHON} customers", WAYPOST=f"@{RUN}/customers.waypost"
    )
    processes.wait_for_output("customers", "Orders:")
    write_environment()
    print(
        "\nThe shop is open.\n\n"
        f"  Console:      {CONSOLE}/\n"
        f"  Log in with:  {token_of('admin')}\n"
        f"  Commands:     source {shlex.quote(os.path.relpath(RUN / 'env'))}\n"
        "  Guide:        examples/shop/README.md\n\n"
        "Press Ctrl-C to stop the shop and delete its data.\n",
        flush=True,
    )


def order_counts() -> str:
    lines = processes.log("customers").splitlines()
    return next((line for line in reversed(lines) if line.startswith("Orders:")), "")


def require_running(name: str) -> None:
    if not processes.is_running(name):
        sys.exit(f"{name} is not running. 'shop status' lists the processes.")


@click.group(help=__doc__)
@click.pass_context
def shop(context: click.Context) -> None:
    if context.invoked_subcommand != "up" and not (RUN / "env").exists():
        sys.exit("The shop is not running. Start it with 'make shop'.")


@shop.command()
def up() -> None:
    """Run the cluster, the services and the customers until Ctrl-C."""
    try:
        fcntl.flock(os.open(HERE, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("The shop is already running. Press Ctrl-C in its terminal to stop it.")
    stop_signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in stop_signals:
        signal.signal(number, signal.default_int_handler)
    clean_up()  # An earlier run may have been killed.
    try:
        with contextlib.suppress(KeyboardInterrupt):
            open_shop()
            while True:
                if sys.stdout.isatty():
                    print(f"\r{order_counts()}", end="", flush=True)
                time.sleep(1)
    finally:
        for number in stop_signals:
            signal.signal(number, signal.SIG_IGN)
        clean_up()
    print("\nThe shop has stopped.")


@shop.command()
@click.argument("name", type=click.Choice([*SERVICES, *NODES]))
@click.option("--version", default="1.0", help="The version of the service.")
@click.option("--lane", default="", help="Start the catalog in this lane, as a developer.")
def start(name: str, version: str, lane: str) -> None:
    """Start another instance of a service, or restart a node."""
    if name in NODES:
        earlier_starts = processes.log(name).count(NODE_READY)
        start_node(name)
        processes.wait_for_output(name, NODE_READY, times=earlier_starts + 1)
    else:
        name = start_instance(name, version, lane)
        processes.wait_for_output(name, REGISTERED)
    print(f"Started {name}.")


@shop.command()
@click.argument("names", nargs=-1, required=True)
def stop(names: tuple[str, ...]) -> None:
    """Stop processes with SIGTERM, one after the other."""
    for name in names:
        require_running(name)
        processes.stop(name)
        print(f"Stopped {name}.")


@shop.command()
@click.argument("name")
def crash(name: str) -> None:
    """Kill a process with SIGKILL."""
    require_running(name)
    processes.kill(name)
    print(f"Killed {name}.")


@shop.command()
def url() -> None:
    """Print the URL of a storefront."""
    instance = json.loads(waypost("resolve storefront --one"))["instance"]
    print(f"http://{instance['host']}:{instance['port']}")


@shop.command()
def status() -> None:
    """List the running processes, and count the orders."""
    print("Running:", *filter(processes.is_running, processes.names()))
    print(order_counts())


if __name__ == "__main__":
    shop(prog_name="shop")
