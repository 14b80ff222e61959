"""Keeps a deploy and an operator's split of a service's calls from undoing each other.

A split names versions. Under it, a new version has neither a canary nor any calls, until the old
version stops and it gets them all.
"""

from collections.abc import Collection

from waypost._apps.deploy.planning.context import DeployContext
from waypost._apps.deploy.planning.plan import Plan
from waypost._apps.deploy.planning.step import Step
from waypost._apps.deploy.restarts import original_of
from waypost.errors import Rejected


def refuse_replacements(plan: Plan, split_services: Collection[str]) -> None:
    """Raise ``Rejected`` if the plan replaces the version of a service that has a split."""
    sentences = [
        f"{step.name} has a split, so its new version would replace the old one without a "
        f"canary. First run 'waypost split {step.service} --remove'."
        for step in plan.steps
        if step.name in split_services and _is_replaced(step)
    ]
    if sentences:
        raise Rejected(" ".join(sentences))


class Splits:
    """Handles the services that have a split when the deploy begins."""

    def __init__(self, context: DeployContext) -> None:
        self._context = context
        self._lead = context.fleet.lead
        self._names = set(context.split_services)

    def end_if_replaced(self, step: Step) -> None:
        if step.name in self._names and _is_replaced(step):
            self._lead.set_split(step.name, {})
            self._names.remove(step.name)
            self._context.reporter.note(
                f"The split of {step.name} has ended, because this deploy replaces its version."
            )

    def share_among(self, step: Step, versions: Collection[str]) -> None:
        """Divide the share of a version and all its restarts evenly among those in ``versions``."""
        if step.name not in self._names:
            return

        before = self._lead.splits().get(step.name, {})  # The operator may have changed it.
        shares = dict[str, float]()
        for listed, share in before.items():
            heirs = [each for each in versions if original_of(each) == original_of(listed)]
            for heir in heirs or [listed]:
                shares[heir] = shares.get(heir, 0) + share / max(len(heirs), 1)

        if shares != before:
            self._lead.set_split(step.name, shares)


def _is_replaced(step: Step) -> bool:
    if step.kind != "service" or not step.starts_replicas:
        return False
    wanted = set(map(original_of, step.versions.values()))
    return any(original_of(version) not in wanted for version in step.old_versions)
