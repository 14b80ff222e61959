"""Turn the states of the services into problems, and list the root causes first."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from waypost._protocol.problems import NodeProblem, Severity
from waypost._protocol.reports.statuses import CONNECT, NO_INSTANCE
from waypost._server.features.diagnostics.failures import explain_dependencies
from waypost._server.features.diagnostics.states import Judgment, Reason
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost._server.runtime.problems import Shows, per_service
from waypost.model import ServiceName

_MESSAGES: Final[dict[Reason, str]] = {
    "crashed": (
        "There is no instance of {0}, because the last one has crashed or expired. Start one, or "
        "run 'waypost deregister {1}' if the service is retired."
    ),
    "declared": (
        "There is no instance of {0}, which the configuration declares. Start an instance, or "
        "remove the declaration."
    ),
    "called": (
        "There is no instance of {0}, which clients are calling. Start an instance, or correct the "
        "name in the callers."
    ),
    "lost": (
        "There is no usable instance of {0}, because the instances have expired or are critical."
    ),
    "suspect": "Only suspect instances of {0} are left, which consumers still call.",
    "out of use": (
        "There is no usable instance of {0}, because the instances are starting or were taken out "
        "of use."
    ),
    "required": (
        "There is no usable instance of {0}, which the configuration declares. Its instances are "
        "starting or were taken out of use."
    ),
    "bad calls": "Not all instances of {0} serve their calls.",
    "common errors": "Calls to {0} fail.",
    "too few": "There are fewer usable instances of {0} than the configuration declares.",
    "partly silent": "Most instances of {0}, or of its main version, are suspect.",
    "impaired": "The state of {0} is degraded.",
}
"""The message for each reason. ``{0}`` is the service, and ``{1}`` its name in a command."""
_CRASHED_AND_DEPLOYED: Final = (
    "There is no instance of {0}, because the last one has crashed or expired. Run "
    "'waypost logs {1}' to see why."
)
"""The message for a deployed service, which systemd restarts, and which only a deploy retires."""
_CALL_ERRORS: Final = {
    "": "",
    CONNECT: " The callers cannot connect.",
    NO_INSTANCE: " The callers find no instance.",
}
"""The sentence about a service's most frequent error, for the errors that have their own text."""
_DEGRADED: Final = ("bad calls", "common errors", "too few", "partly silent", "impaired")
"""The reasons for which a service is degraded. For the others, it is down."""
_ERRORS: Final = (
    "crashed",
    "declared",
    "lost",
    "suspect",
    "required",
    "bad calls",
    "common errors",
)
"""The reasons that are errors. A called service is not, because any client can invent a name."""
_DEPTH_MAX: Final = 8
"""The longest chain of failing services that is ordered. The limit also ends a cycle."""


class ServiceProblems:
    """The services that are down or degraded, and the dependencies among them."""

    def __init__(self, node: Node, traffic: Traffic) -> None:
        self._node = node
        self._traffic = traffic
        self.judgments: dict[ServiceName, Judgment] = {}
        """The judgment of each service that is down or degraded. ``Monitor`` maintains it."""
        self.dependencies: dict[ServiceName, list[ServiceName]] = {}
        """The failing services that each of these services has recently called."""
        self._depths: dict[ServiceName, int] = {}
        node.problems.add_filtered(self._problems)

    def depth_of(self, name: ServiceName) -> int:
        """Return the length of the longest chain of failing services on which a service depends."""
        return self._depths.get(name, 0)

    def update_dependencies(self) -> Steps[None]:
        """Find the failing dependencies, from the names under which consumers report."""
        dependencies = defaultdict[ServiceName, set[ServiceName]](set)
        for name, judgment in list(self.judgments.items()):
            # Callers avoid an unusable instance, so it does not explain their failures.
            if judgment.health.cause or not judgment.health.pickable:
                for caller in self._failing_callers(name):
                    dependencies[caller].add(name)
            yield

        # Each round finds the chains that are one service longer.
        depths = dict[ServiceName, int]()
        for _ in range(_DEPTH_MAX):
            before = depths
            depths = {}
            for caller, names in dependencies.items():
                depths[caller] = 1 + max(before.get(name, 0) for name in names)
                yield

        self.dependencies = {caller: sorted(names) for caller, names in dependencies.items()}
        self._depths = depths

    def _failing_callers(self, name: ServiceName) -> Iterator[ServiceName]:
        """Yield the other services that call a service, and are down or degraded themselves."""
        for consumer, identity in self._traffic.instance_calls.callers(name):
            # A separate proxy has a name of its own, but shares the service's identity.
            is_known = consumer in self.judgments or self._node.catalog.service(consumer)
            caller = consumer if is_known else identity
            if caller != name and caller in self.judgments:
                yield caller

    def _problems(self, shows: Shows, with_private: bool) -> list[NodeProblem]:
        """Return the visible problems. The first problem of each service gets the details.

        ``shows`` tests whether the reader may see a service. ``with_private`` adds the names of
        callers, machines and dependencies.
        """
        failing = self._traffic.call_health.failing
        root_causes = {
            dependency for name in failing for dependency in self.dependencies.get(name, ())
        }
        problems = [*self._state_problems(shows), *self._call_problems(shows, with_private)]

        explained = set[ServiceName]()
        for index, problem in enumerate(problems):
            name = problem.service
            if name in explained or name not in self.judgments or self._node.is_cut_off:
                continue
            explained.add(name)

            message = self._with_details(problem, shows, with_private=with_private)

            # As a warning, a root cause would be listed after the errors of its callers.
            severity = "error" if name in root_causes else problem.severity
            problems[index] = replace(problem, message=message, severity=severity)

        # List each service after its dependencies, and the summaries of several services last.
        return sorted(
            problems, key=lambda problem: (not problem.service, self.depth_of(problem.service))
        )

    def _with_details(self, problem: NodeProblem, shows: Shows, *, with_private: bool) -> str:
        """Return a problem's message, followed by the details of its service's judgment."""
        judgment = self.judgments[problem.service]
        parts = [problem.message, judgment.details]
        if with_private:
            if judgment.blocked:
                parts.append(f"Check the network from {judgment.blocked}.")
            visible = list(filter(shows, self.dependencies.get(problem.service, ())))
            parts.append(explain_dependencies(visible))
        return " ".join(part for part in parts if part)

    def _state_problems(self, shows: Shows) -> Iterator[NodeProblem]:
        if self._node.is_cut_off:
            return

        # ``per_service`` takes the services as a dict, with a note for each. These have no notes.
        by_reason = defaultdict[Reason | None, dict[ServiceName, str]](dict)
        for name, judgment in self.judgments.items():
            # ``_call_problems`` already reports a usable service whose calls fail.
            is_covered = judgment.health.pickable and name in self._traffic.call_health.failing
            if shows(name) and not is_covered:
                by_reason[judgment.reason][name] = ""

        # A crashed service gets other advice if it was deployed.
        deployed = dict[ServiceName, str]()
        for name in self._deployed_services().intersection(by_reason["crashed"]):
            deployed[name] = by_reason["crashed"].pop(name)
        yield from per_service(
            "ServiceDown", "error", "crashed", _CRASHED_AND_DEPLOYED, deployed, self.depth_of
        )

        for reason, message in _MESSAGES.items():
            kind = "ServiceDegraded" if reason in _DEGRADED else "ServiceDown"
            severity: Severity = "error" if reason in _ERRORS else "warning"
            yield from per_service(
                kind, severity, reason, message, by_reason[reason], self.depth_of
            )

    def _deployed_services(self) -> set[ServiceName]:
        services = set[ServiceName]()
        for stored in self._node.catalog.applications.values():
            services.update(program.service for program in stored.record.programs.values())
        return services

    def _call_problems(self, shows: Shows, with_private: bool) -> Iterator[NodeProblem]:
        notes = dict[ServiceName, str]()
        for service, identity in self._traffic.call_health.failing.items():
            if shows(service):
                notes[service] = f"(reported by {identity})" if with_private and identity else ""

        message = "The calls to {0} fail."
        for problem in per_service("CallsFailing", "error", "", message, notes, self.depth_of):
            calls = self._traffic.store.summary(problem.service)
            status = calls.main_error if calls else ""
            cause = _CALL_ERRORS.get(status, f" The most frequent error is {status}.")
            yield replace(problem, message=problem.message + cause)
