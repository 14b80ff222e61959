"""Measure the longest event loop iteration that each hostile request causes, in CPU time.

The requests are those of ``tests/compat/across/system/test_hostile_tenant.py``. That test counts
steps, so it cannot detect a request that keeps a parser or a regular expression busy.
"""

import asyncio
import logging
import tempfile
import time
from pathlib import Path

from tests.compat.across.system.hostile_tenant import new_entrance, run_attacks
from tests.support.access import act_for
from tests.support.steps import StallMeter
from tests.system.security.two_tenants import SUBJECTS
from waypost._base.net.event_loop import new_event_loop

SHOWN = 3
STALL_S_MAX = 0.5
"""Ten times the goal, which noise does not reach."""


async def _stalls_s(kind: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as name:
        async with new_entrance(kind, Path(name)) as entrance:
            return await run_attacks(
                entrance, SUBJECTS, Path(name), lambda: StallMeter(time.thread_time)
            )


def main() -> None:
    logging.getLogger("waypost").setLevel(logging.ERROR)  # The requests cause many warnings.
    act_for(None)
    for kind in ("node", "agent"):
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            stalls_s = runner.run(_stalls_s(kind))
        print(f"{kind}: the longest iterations of {len(stalls_s)} operations (goal: 50 ms)")
        for name in sorted(stalls_s, key=stalls_s.__getitem__, reverse=True)[:SHOWN]:
            print(f"  {stalls_s[name] * 1000:6.0f} ms  {name}")
        if max(stalls_s.values()) > STALL_S_MAX:
            raise SystemExit("A hostile request has stalled the loop. Limit or split its work.")


if __name__ == "__main__":
    main()
