"""Create the consensus cores of simulated nodes."""

from collections.abc import Callable

from waypost._consensus.core.contract import Boot, Core, Nid, Ns
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.paxos import PaxosCore
from waypost._consensus.core.raft import RaftCore
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MakeCore

_CORES = {"raft": RaftCore, "paxos": PaxosCore}


def core_maker(
    me: Nid, settings: Settings, random: Callable[[], float], clock: Callable[[], Ns]
) -> MakeCore:
    """Return the function that creates the cores of one node."""

    def make(epoch: Epoch, boot: Boot, may_lead_first: bool) -> Core:
        return _CORES[epoch.engine](
            me,
            epoch,
            boot,
            now=clock(),
            may_lead_first=may_lead_first,
            settings=settings,
            random=random,
        )

    return make
