"""The blocking and the async loop, which carry out the steps of a call and decide nothing.

There are three kinds of step:

- A ``TrackedEndpoint`` is the instance for the next attempt.
- A ``Wait`` is a pause, after which the call decides again.
- A ``Return`` ends the call, and ``result`` returns its latest response or raises its error.

The loops catch every exception of an attempt, so that the attempt is always ended. After a
cancellation or a ``KeyboardInterrupt``, the next step is a ``Return``, which raises it again.
"""

import time
from abc import abstractmethod
from typing import TypeVar

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import Return, Wait
from waypost._calls.call import BalancedCall

_R = TypeVar("_R")


class SyncCall(BalancedCall[_R]):
    """A call through a blocking client library."""

    @abstractmethod
    def send(self, endpoint: TrackedEndpoint) -> _R:
        """Send the request to one instance, within ``limit_s`` and ``connect_s``."""

    def discard(self, response: _R) -> None:
        """Close a response that the caller will not get."""

    def run(self) -> _R:
        try:
            step = self.first()
            while not isinstance(step, Return):
                if isinstance(step, Wait):
                    self.pause(step)
                    step = self.next_step()
                    continue

                started = self.begin(step)
                try:
                    response = self.send(step)
                except BaseException as error:  # noqa: BLE001
                    step = self.after_error(started, error)
                    continue

                following = self.after_response(started, response)
                if following is None:
                    return response
                if self.has_open_body(response):
                    self.discard(response)
                step = following

            return self.result()
        finally:
            if self.needs_finish:
                self.finish()

    def pause(self, wait: Wait) -> None:
        if wait.subject == "registry":
            self.route.service.freshness.catch_up_blocking(wait.seconds)
        else:
            time.sleep(wait.seconds)


class AsyncCall(BalancedCall[_R]):
    """A call through a client library for asyncio or Trio."""

    @abstractmethod
    async def send(self, endpoint: TrackedEndpoint) -> _R:
        """Send the request to one instance, within ``limit_s`` and ``connect_s``."""

    async def discard(self, response: _R) -> None:
        """Close a response that the caller will not get."""

    async def run(self) -> _R:
        try:
            step = self.first()
            while not isinstance(step, Return):
                if isinstance(step, Wait):
                    await self.route.pause(step)
                    step = self.next_step()
                    continue

                started = self.begin(step)
                try:
                    response = await self.send(step)
                except BaseException as error:  # noqa: BLE001
                    step = self.after_error(started, error)
                    continue

                following = self.after_response(started, response)
                if following is None:
                    return response
                if self.has_open_body(response):
                    await self.discard(response)
                step = following

            return self.result()
        finally:
            if self.needs_finish:
                self.finish()
