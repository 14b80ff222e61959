"""Sum up the faults that the reported calls show on the usable instances of one service.

An instance is *broken* if its calls fail, or if some callers cannot reach it. The other faults,
such as slow responses, only impair it. A fault *stands out* if the other instances are known to do
better. If no fault stands out, the fault is *common*: it is probably that of the whole service.
"""

from waypost._protocol.native.diagnostics import Cause
from waypost._server.features.diagnostics.failures import explain_common_fault, explain_fault
from waypost._server.features.diagnostics.instance_summaries import NAMED_MAX
from waypost._server.features.traffic.instance_faults import InstanceFault
from waypost.model import Instance, InstanceId


class FaultyInstances:
    """The usable instances of a service that have a fault. There may be none."""

    def __init__(self, faulty: list[tuple[Instance, InstanceFault]]) -> None:
        self.faults = [fault for _, fault in faulty]
        self.failing = [fault for fault in self.faults if fault.kind == "failing"]
        self._blocked = [fault for fault in self.faults if fault.kind == "blocked"]
        self._outliers = [(instance, fault) for instance, fault in faulty if fault.stands_out]

    @property
    def is_any_broken(self) -> bool:
        return bool(self.failing or self._blocked)

    @property
    def is_common(self) -> bool:
        return bool(self.faults) and not self._outliers

    @property
    def blocked_machines(self) -> str:
        """The machines whose callers cannot reach the first blocked instance, or ""."""
        return self._blocked[0].detail if self._blocked else ""

    def cause(self, usable: int) -> Cause:
        """Return what the faults mean for a service that has ``usable`` instances in total.

        The cause "failing" blames the whole service, and "instance" only some of its instances.
        """
        if len(self.failing) >= usable:
            return "failing"
        if not self.is_any_broken:
            return "impaired"
        return "failing" if self.is_common else "instance"

    def notes(self) -> dict[InstanceId, str]:
        """Return a sentence for each of the first few instances that stand out."""
        # One note more than a message can name shows that further instances are affected.
        outliers = self._outliers[: NAMED_MAX + 1]
        return {instance.id: explain_fault(instance, fault) for instance, fault in outliers}

    def common_advice(self) -> str:
        """Return the explanation of a common fault, or "" if there is no common fault."""
        if not self.is_common:
            return ""
        worst = self.failing[0] if self.failing else self.faults[0]
        return explain_common_fault(worst)
