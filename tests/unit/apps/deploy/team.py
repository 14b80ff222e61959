"""A project that ``waypost deploy --from`` ships to the simulated machines."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any, cast

import pytest

from tests.unit.apps.deploy.fleet import Fleet, _Connection, _Killed
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.tables import service
from waypost._apps.deploy import units
from waypost._apps.deploy.connection import Lost
from waypost._apps.deploy.on_machine import registry_client
from waypost._apps.deploy.planning import preparation
from waypost._apps.deploy.planning.context import Clock
from waypost._apps.deploy.planning.options import DeployOptions, intent_of
from waypost._apps.deploy.shipping import build, receiver, selection, shipment
from waypost._apps.deploy.shipping.build import BuildState
from waypost._apps.deploy.shipping.receiver import Receiver
from waypost._apps.deploy.shipping.releases import Releases
from waypost._apps.deploy.shipping.shipment import Shipment, read_project

API = service("api", "m1", **{"env.PASSWORD": "$PASSWORD"})
WEB = service("web", "m2", **{"env.KEY": "${KEY:-none}"})


class _Machine(_Connection):
    """A connection during whose requests the machine's own releases are at the common path."""

    def __init__(self, host: Host, common: Path) -> None:
        super().__init__(host)
        self._machine = Receiver(host.host_name, host.root)
        self._common = common

    @property
    def releases(self) -> Any:
        class Proxy:
            def __getattr__(_, method: str) -> Callable[..., Any]:  # noqa: N805
                return partial(self._request, "call_releases", method)

        cast("Any", self._machine).call_releases = self._call_releases
        return Proxy()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._request, method)

    def _call_releases(self, method: str, *arguments: object) -> Any:
        return getattr(cast("Receiver", self._machine).releases, method)(*arguments)

    def _request(self, method: str, *arguments: object) -> Any:
        own = self._host.root / "releases"
        own.mkdir(exist_ok=True)
        own.rename(self._common)
        try:
            return super().__getattr__(method)(*arguments)
        finally:
            self._common.rename(own)


class Team:
    """A project on a laptop, which is deployed to the simulated machines.

    Attributes:
        builds: The variables of each build so far.
    """

    def __init__(self, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
        self.fleet = fleet
        self.origin = "shop"
        self.builds = list[Mapping[str, str]]()
        self.fails_on = ""
        self.project = fleet.folder / "project"
        self.project.mkdir()
        self._common = fleet.folder / "releases"
        team = self

        class CommonReleases(Releases):
            def __init__(self, root: Path, source: str) -> None:
                super().__init__(root, source)
                self._directory = team._common / source

        class Build:
            def __init__(self, *arguments: Any) -> None:
                team.builds.append(arguments[4])

            def poll(self) -> BuildState:
                has_failed = fleet.current.name == team.fails_on
                return BuildState("failed" if has_failed else "done", ("built",), "It failed.")

            def stop(self) -> None:
                pass

        replacements: dict[object, dict[str, object]] = {
            units: {"RELEASES": PurePosixPath(self._common)},
            receiver: {
                "Build": Build,
                "Releases": CommonReleases,
                "find_operator_connection_string": lambda: "node",
                "read_application": lambda *_: fleet.registry.read_record(),
            },
            registry_client: {"secret_for": lambda *_: fleet.registry.key},
            build: dict.fromkeys(
                ("end_leftover", "ensure_builder", "delete_cache"), lambda *_: None
            ),
            selection: {"origin_of": lambda _: self.origin},
            shipment: {
                "in_background": lambda function, *arguments: function(*arguments),
                "prepare_deploy": partial(
                    preparation.prepare_deploy, clock=Clock(lambda: fleet.now_s, fleet.sleep)
                ),
            },
        }
        for owner, values in replacements.items():
            for name, value in values.items():
                monkeypatch.setattr(owner, name, value)

    def write(self, code: str, text: str = API + WEB) -> None:
        (self.project / "services.toml").write_text(f'source = "shop"\n{text}')
        (self.project / "code").write_text(code)

    def ship(self, code: str, text: str = API + WEB, env: str | None = None) -> None:
        self.write(code, text)
        assert self.deploy(env), self.fleet.output

    def deploy(
        self,
        env: str | None = None,
        hosts: str = "m1 m2",
        *,
        rollback: bool = False,
        is_removal: bool = False,
        **flags: Any,
    ) -> bool:
        fleet = self.fleet
        fleet._forget_latest_deploy()
        env_file = None if env is None else self.project / "secrets"
        if env_file:
            env_file.write_text(env or "")

        intent = intent_of(rollback=rollback, restart=flags.get("restarted", ()), remove=is_removal)
        options = DeployOptions(intent, timeout_s=3, holder="ann", **flags)
        project = read_project(self.project, env_file, "")
        connections = [_Machine(fleet.hosts[name], self._common) for name in hosts.split()]
        machines = cast("list[Receiver]", connections)
        try:
            with Shipment(machines, project, fleet, options) as shipped:
                planned = shipped.prepare()
                return options.is_dry or shipped.run(planned)
        except _Killed, Lost:
            return False
        finally:
            fleet.kill_at = -1
            fleet.cut_at = -1
            for connection in connections:
                connection.close()

    @property
    def code(self) -> set[str]:
        """The code from which the services run, on any machine."""
        codes = set[str]()
        for host in self.fleet.hosts.values():
            for title in host.running:
                program, label = title.split()
                if program != "db":
                    name = label.partition(".")[0]
                    codes.add((host.root / "releases/shop" / name / "code").read_text())
        return codes

    def stored_code(self, host: Host) -> list[str]:
        return sorted(file.read_text() for file in host.root.glob("releases/shop/*/code"))

    def fail(self, program: str) -> None:
        """Let the next new version of a program crash."""
        self.fleet.modes = _Crashing(program, self.fleet.registry.record)


class _Crashing(dict[tuple[str, str], str]):
    def __init__(self, program: str, record: Any) -> None:
        self._program = program
        self._known = {release.folder for release in record.releases}

    def get(self, key: tuple[str, str], default: Any = None) -> Any:
        folder, program = key
        return "crash" if program == self._program and folder not in self._known else default
