"""An application on machines with systemd: its releases, its deploys and its customer."""

import contextlib
import json
import re
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.processes import Process
from tests.support.systemd_machines import PYTHON, Machine
from tests.support.waiting import poll_until

PROGRAM: Final = "/srv/program.py"
SECRET, OTHER_SECRET = "secret-of-api", "secret-of-nobody"
DEPLOY_S: Final = 240.0
"""Only a deploy that hangs takes this long."""
_CALLS_MAX: Final = 10_000
"""Ends the load of a test that hangs."""
_JOB_UNIT: Final = re.compile(r"shop-(migrate|report)@.*\.service")
"""Matches a unit that stays until the next deploy if its job is running when it is replaced."""
_TABLES: Final = {
    "db": "[services.db.run]\nport = 5000\ndata = true",
    "migrate": "[jobs.migrate]",
    "api": '[services.api.run]\ncheck = "http=/health"\nafter = ["migrate"]',
    "web": '[services.web.run]\nupstreams = { NEXT = "http://api.waypost" }',
    "gateway": '[services.gateway.run]\nport = 80\nupstreams = { NEXT = "http://CALLEE.waypost" }',
    "mail": "[workers.mail]",
    "report": '[jobs.report]\nschedule = "*:*:0/15"',
}


class Release(NamedTuple):
    folder: str
    versions: dict[str, str]
    """The name of the release in which each program last changed."""


class Shop:
    """Deploys from ``laptop`` to ``machines``, of which the first has a node."""

    accepted: Release
    """The release of the latest successful deploy."""

    def __init__(
        self, laptop: Machine, machines: Sequence[Machine], places: Mapping[str, Sequence[Machine]]
    ) -> None:
        self.laptop, self.machines, self.places = laptop, machines, places
        self._count = 0
        for each in laptop, *machines:
            each.write(PROGRAM, Path(__file__).with_name("program.py").read_text())

    def install_one_node(self) -> None:
        """Install a node on the first machine, and give the others their secrets."""
        lead, *others = self.machines
        lead.run(f"waypost serve --install --host {lead.address}")
        for each in others:
            grants = " ".join(f"--deploy {k}" for k, at in self.places.items() if each in at)
            lead.run(f"waypost allow {each.name} {grants} --output /run/{each.name}.token")
            each.write("/etc/waypost.token", lead.run(f"cat /run/{each.name}.token"), 0o600)

    def install_three_nodes(self) -> None:
        """Install a node on each machine, with the command that is then in /srv/install.sh."""
        lead, *others = self.machines
        lead.write("/srv/install.sh", f"waypost serve --install --host {lead.address}")
        joins = re.findall(r"waypost serve .*--join.*", lead.run("sh /srv/install.sh"))

        for machine, join in zip(others, joins, strict=True):
            machine.write("/srv/install.sh", join.replace("NODE_ADDRESS", machine.address))
            machine.run("sh /srv/install.sh")

    def release(self, *changed: str, fault: str = "", hold_s: int = 0) -> Release:
        """Copy a new release to the machines.

        Args:
            *changed: The programs that differ from the accepted release, or none for the first.
            fault: The fault of the first changed program, "errors" or "crash".
            hold_s: The length of a canary, or 0 for none.
        """
        self._count += 1
        name = f"r{self._count}"
        versions = dict.fromkeys(changed or self.places, name)
        versions = self.accepted.versions | versions if changed else versions
        plan = f'steps = [50], hold = "{hold_s}s"' if hold_s else "automatic = false"
        # Only the last step of a deploy replaces this declaration.
        lines = ['source = "shop"', f"[services.partner-{name}]", "min_instances = 0"]
        for program, machines in self.places.items():
            if program in ("api", "web"):
                lines += f"[services.{program}]", 'mtls = "enforced"', f"rollout = {{ {plan} }}"
            lines += (
                _TABLES[program].replace("CALLEE", "web" if "web" in self.places else "api"),
                f'command = "{PYTHON} -I {PROGRAM} {program}"',
                f'version = "{versions[program]}"',
                f"machines = {json.dumps([each.name for each in machines])}",
            )
            lines += ['env.PASSWORD = "$PASSWORD"'] if program == "api" else []
            lines += [f'env.FAULT = "{fault}"'] if fault and program == changed[0] else []
        folder = f"/srv/shop/{name}"
        for each in self.machines:
            each.write(f"{folder}/services.toml", "\n".join(lines))
            each.write(f"{folder}/.env", f"PASSWORD={SECRET}\nOTHER={OTHER_SECRET}\n")
        return Release(folder, versions)

    def start_deploy(self, release: Release, options: str = "") -> Process:
        targets = ",".join(each.name for each in self.machines)
        command = f"waypost deploy --ssh {targets} {options} {release.folder}"
        return self.laptop.start(f"echo $$ >/run/deploy.pid; exec {command} 2>&1")

    def deploy(self, release: Release, code: int = 0, options: str = "") -> str:
        """Run a deploy that must exit with a code, and return its output."""
        with self.start_deploy(release, options) as command:
            result = command.wait(DEPLOY_S)
        print(result.out)
        assert result.code == code, result.out
        if code == 0:
            self.accepted = release
        return result.out

    def post(self, program: str, count: int = 1) -> set[str]:
        """Return the statuses and texts of some responses of the gateway or the database."""
        return set(self.laptop.run(self._customer(program, count)).splitlines())

    @contextlib.contextmanager
    def load(self) -> Generator[list[str]]:
        """Send POSTs to the gateway during a block. The list has the responses afterward."""
        responses = list[str]()
        command = f"echo $$ >/run/load.pid; exec {self._customer('gateway', _CALLS_MAX)}"
        with self.laptop.start(command) as customer:
            try:
                customer.read_line()
                yield responses
                count = customer.out.count("\n")
                customer.expect(lambda: customer.out.count("\n") > count + 10, "more responses")
            finally:
                self.laptop.run("kill $(cat /run/load.pid)")
            responses += customer.wait().out.splitlines()

    def starts(self, program: str, machine: Machine) -> list[str]:
        """Return the release of each start of a program."""
        file = machine.disk / f"var/cache/shop-{program}/starts"
        return file.read_text().split() if file.exists() else []

    def expect_serving(self, versions: Mapping[str, str], **on_lead: str) -> None:
        """Wait until exactly the given versions run on their machines, and serve all calls.

        Args:
            versions: The version of each program.
            **on_lead: The versions that differ on the first machine.
        """
        listing = "list-units --state=active,activating,deactivating"
        self._expect_units(self.machines[0], listing, {**versions, **on_lead})
        for machine in self.machines[1:]:
            self._expect_units(machine, listing, versions)
        self.expect_responses(versions, **on_lead)

    def expect_responses(self, versions: Mapping[str, str], **on_lead: str) -> None:
        chain = [each for each in ("gateway", "web", "api") if each in versions]
        wanted = {
            " ".join(("200", *(f"{name}={each[name]}" for name in chain)))
            for each in (versions, {**versions, **on_lead})
        }
        poll_until(lambda: self.post("gateway", 10) <= wanted, lambda: self.post("gateway", 10))
        if "db" in versions:
            row = f"200 db={versions['db']} "
            poll_until(lambda: self.post("db").pop().startswith(row), lambda: self.post("db"))

    def expect_settled(self) -> None:
        """Wait until the machines and the registry have the accepted release, and nothing else."""
        self.expect_serving(self.accepted.versions)
        for machine in self.machines:
            self._expect_units(machine, "list-unit-files", self.accepted.versions)
            assert not machine.run("systemctl list-units --failed --no-legend")
        self.expect_problems()

    def expect_problems(self, *kinds: str) -> None:
        """Wait until the registry has exactly some kinds of problem."""

        def problems() -> list[dict[str, str]]:
            return json.loads(self.machines[0].attempt("waypost status --json").out)["problems"]

        poll_until(lambda: {problem["kind"] for problem in problems()} == set(kinds), problems)

    def expect_applied(self) -> None:
        self.machines[0].run(f"waypost diff {self.accepted.folder}/services.toml --prune")

    def _expect_units(self, machine: Machine, listing: str, versions: Mapping[str, str]) -> None:
        def found() -> list[str]:
            lines = machine.run(f"systemctl {listing} --plain --no-legend 'shop-*@*' || true")
            # A unit's name ends with the hash and the number of the replica.
            units = [line.split()[0] for line in lines.splitlines()]
            names = {unit.rsplit("-", 2)[0] for unit in units if not _JOB_UNIT.fullmatch(unit)}
            return sorted(names)

        here = [k for k, at in self.places.items() if machine in at and k != "migrate"]
        wanted = sorted(f"shop-{each}@{versions[each]}" for each in here)
        poll_until(lambda: found() == wanted, lambda: f"{machine.name}: {found()} != {wanted}")

    def _customer(self, program: str, count: int) -> str:
        url = f"http://{self.places[program][0].address}:{5000 if program == 'db' else 80}"
        return f"{PYTHON} -I {PROGRAM} customer {url} {count}"
