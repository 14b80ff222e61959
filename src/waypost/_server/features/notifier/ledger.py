"""Record how long each problem has lasted, and whether it has been announced.

Durations are counted in rounds, so they do not depend on the clock of any node.
"""

from collections.abc import Container, Iterable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.problems import DELAYS_S, NodeProblem
from waypost._server.runtime.problems import Trouble

ROUND_S: Final = 15  # The interval at which Prometheus evaluates the alerts.

# How long a problem must be absent to have ended, so that one that keeps returning is sent once.
ENDED_S: Final = 60

# The delay of a kind that only a newer node knows. It is the most common one.
_UNKNOWN_DELAY_S: Final = 300

# The number of ended problems that may wait for a delivery. The oldest ones are dropped.
UNSENT_ENDS_MAX: Final = 200


class Key(NamedTuple):
    trouble: Trouble
    node: str  # The node that has the problem, or "" if the problem is the cluster's.


class Entry(msgspec.Struct, frozen=True):
    key: Key
    problem: NodeProblem
    present_rounds: int = 0  # The count stops when the problem is due.
    absent_rounds: int = 0  # The count stops when the problem has ended.
    is_announced: bool = False

    @property
    def is_due(self) -> bool:
        delay_s = DELAYS_S.get(self.problem.kind, _UNKNOWN_DELAY_S)
        return (self.present_rounds - 1) * ROUND_S >= delay_s

    @property
    def has_ended(self) -> bool:
        return (self.absent_rounds - 1) * ROUND_S >= ENDED_S

    @property
    def is_about_to_end(self) -> bool:
        return self.absent_rounds * ROUND_S >= ENDED_S

    @property
    def is_unsent(self) -> bool:
        return self.has_ended or (self.is_due and not self.is_announced)


class Ledger(msgspec.Struct, frozen=True):
    entries: tuple[Entry, ...] = ()
    version: int = 0  # The Unix time of the latest change in milliseconds. It always increases.

    @property
    def unsent(self) -> list[Entry]:
        return [entry for entry in self.entries if entry.is_unsent]

    def after_round(
        self, found: dict[Key, NodeProblem], gone: Container[Key], now_ms: int
    ) -> Ledger:
        """Count one round.

        A problem that is neither ``found`` nor ``gone`` may go on in another form, or on a node
        that has not responded.
        """
        troubles = {key.trouble for key in found}
        known = {entry.key: entry for entry in self.entries}
        new = [Entry(key, problem) for key, problem in found.items() if key not in known]

        entries = list[Entry]()
        for entry in (*self.entries, *new):
            if entry.key in found:
                entries.append(_seen(entry, found[entry.key]))
            elif not entry.is_due:
                if not entry.key.node and entry.key.trouble.is_among(troubles):
                    entries.append(entry)
            elif entry.key in gone and not entry.has_ended:
                entries.append(replace(entry, absent_rounds=entry.absent_rounds + 1))
            else:
                entries.append(entry)

        ended = [entry.key for entry in entries if entry.has_ended]
        dropped = set(ended[:-UNSENT_ENDS_MAX])
        return self._with((entry for entry in entries if entry.key not in dropped), now_ms)

    def after_delivery(self, now_ms: int) -> Ledger:
        """Record that a message with all unsent entries has been delivered."""
        lasting = [entry for entry in self.entries if not entry.has_ended]
        return self._with((replace(entry, is_announced=entry.is_due) for entry in lasting), now_ms)

    def _with(self, entries: Iterable[Entry], now_ms: int) -> Ledger:
        changed = tuple(entries)
        if changed == self.entries:
            return self
        return Ledger(changed, max(now_ms, self.version + 1))


def _seen(entry: Entry, problem: NodeProblem) -> Entry:
    if entry.is_announced:
        # A message often has a count or a time. Ignoring it saves a write of the ledger.
        problem = replace(entry.problem, nodes=problem.nodes)
    present_rounds = entry.present_rounds if entry.is_due else entry.present_rounds + 1
    return replace(entry, problem=problem, present_rounds=present_rounds, absent_rounds=0)
