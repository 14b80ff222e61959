"""Runs the attempts of one call for a blocking client library."""

from abc import abstractmethod
from math import inf
from time import monotonic
from typing import TypeVar

from waypost.balance import Endpoint
from waypost.integrations._outbound.balanced_call import BalancedCall

_R = TypeVar("_R")


class SyncCall(BalancedCall[_R]):
    """A load-balanced call for blocking client libraries.

    A thread cannot wait for two instances at the same time. To hedge a slow request, this class
    therefore aborts the first attempt before it starts the second attempt.
    """

    may_cut_short = True

    @abstractmethod
    def send(self, endpoint: Endpoint, limit_s: float) -> _R: ...

    def discard(self, response: _R) -> None:  # noqa: ARG002
        return

    def run(self) -> _R:
        try:
            endpoint, limit_s = self.first(), self._first_limit_s
            hedge_s = self._hedge_s if self.may_cut_short else inf
            if self.ends_s < inf and hedge_s < inf and 4 * self.route.slowest_s < limit_s:
                hedge_s = min(hedge_s, 0.45 * (self.ends_s - self._began_s))
            while True:
                is_hedge = 2.0 * hedge_s < limit_s
                started = self.begin(endpoint)
                try:
                    response = self.send(endpoint, hedge_s if is_hedge else limit_s)
                except BaseException as error:
                    is_hedge = is_hedge and monotonic() - started.began_ns / 1e9 >= 0.99 * hedge_s
                    if (following := self.after_error(started, error, is_hedge=is_hedge)) is None:
                        raise
                else:
                    if (following := self.after_response(started, response)) is None:
                        return response
                    self.discard(response)
                endpoint, limit_s = following, self.limit_s()
                if len(self.tried) > self._unsent:
                    hedge_s = inf
        finally:
            if self._report is not None:
                self.finish()
