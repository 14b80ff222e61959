"""Traefik on the consumers' machine, and ``waypost report``, as in the guide to gateways."""

import json
from pathlib import Path

from tests.support.clients.consul.programs import TRAEFIK
from tests.support.downloads import from_conda
from tests.support.processes import WAYPOST
from tests.system.deployment.calls import SERVICES
from tests.system.deployment.hosts import Hosts
from tests.system.deployment.plain_consumers import GATEWAY_PORT, HTTP_PORT
from tests.system.deployment.programs import Program


def install_traefik() -> str:
    """Return the program's path. The first call needs the real network."""
    return from_conda("traefik", TRAEFIK)


def add_gateway(hosts: Hosts, login: dict[str, str]) -> tuple[Program, Program]:
    """Return Traefik, which routes ``/SERVICE`` and polls the agent, and its log's reporter."""
    log = hosts.directory / "access.log"
    log.touch()
    routers = {name: {"rule": f"Path(`/{name}`)", "service": f"{name}@http"} for name in SERVICES}
    routes = _write(hosts, "routes.yml", {"http": {"routers": routers}})
    query = "&".join(f"service={name}" for name in SERVICES)
    endpoint = f"http://127.0.0.1:{HTTP_PORT}/api/v1/traefik?{query}"
    config = {
        "global": {"checkNewVersion": False},
        "entryPoints": {"web": {"address": f"127.0.0.1:{GATEWAY_PORT}"}},
        "providers": {
            "providersThrottleDuration": "500ms",
            "file": {"filename": str(routes)},
            "http": {"endpoint": endpoint, "pollInterval": "1s", "pollTimeout": "3s"},
        },
        "accessLog": {"format": "json", "filePath": str(log)},
    }
    traefik = [install_traefik(), "--configfile", _write(hosts, "traefik.yml", config)]
    # The reporter replaces the shell, and tail ends with it.
    pipeline = ["bash", "-c", 'exec "$@" < <(exec tail --pid=$$ -n 0 -F "$0")', log]
    return (
        hosts.add("traefik", "shop", traefik),
        hosts.add("report", "shop", [*pipeline, *WAYPOST, "report"], login),
    )


def _write(hosts: Hosts, name: str, document: object) -> Path:
    return hosts.write_private(name, json.dumps(document))
