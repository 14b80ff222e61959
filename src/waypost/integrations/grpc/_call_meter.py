"""Measures the calls of a gRPC server, for both the synchronous and the asyncio interceptor."""

import asyncio
import struct
from collections.abc import Generator
from contextlib import contextmanager
from time import monotonic, process_time
from typing import Any, Final

import grpc

from waypost._balance.outcome import Outcome, outcome_of_grpc_code
from waypost.integrations._inbound.load_meter import LoadMeter

ORCA_KEY: Final = "endpoint-load-metrics"
"""The name of the gRPC trailer that carries an ORCA load report in text format.

gRPC's built-in balancers read the binary ("-bin") trailer. The text trailer is sent as well,
because Python clients cannot access the binary trailer.
"""
_ORCA: Final = struct.Struct("<BdBdBd")
"""The binary layout of an ``OrcaLoadReport`` protobuf message with fields 1, 6 and 7.

Each field is encoded as a one-byte tag followed by a double.
"""


class CallMeter(LoadMeter):
    """A load meter that also adds ORCA load reports to the response trailers."""

    def __init__(self) -> None:
        super().__init__()
        self._before = monotonic(), process_time(), 0, 0
        self._trailers: tuple[tuple[str, str | bytes], ...] = ()

    @contextmanager
    def measure(self, context: Any) -> Generator[None]:
        """Measure the call of a servicer method, whose ``ServicerContext`` is ``context``."""
        self.begin()
        outcome: Outcome = "failed_after_sending"
        try:
            yield
            outcome = "success"
        except asyncio.CancelledError:  # The client has cancelled the call or disconnected.
            outcome = "client_error"
            raise
        finally:
            code = context.code()
            is_set = isinstance(code, grpc.StatusCode)
            self.end(outcome_of_grpc_code(code.name) if is_set else outcome)
        context.set_trailing_metadata((*(context.trailing_metadata() or ()), *self._orca()))

    def _orca(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the ORCA trailers, which are recomputed at most once per second."""
        if not self._trailers or monotonic() - self._before[0] >= 1:
            now = monotonic(), process_time(), self.completed, self.failed
            seconds, *grown = (new - old for new, old in zip(now, self._before, strict=True))
            cpu, responses, errors = (each / seconds for each in grown)
            calls = responses + errors
            text = f"TEXT cpu_utilization={cpu:.4f}, rps_fractional={calls:.2f}, eps={errors:.2f}"
            packed = _ORCA.pack(0x09, cpu, 0x31, calls, 0x39, errors)
            self._before, self._trailers = now, ((ORCA_KEY, text), (f"{ORCA_KEY}-bin", packed))
        return self._trailers
