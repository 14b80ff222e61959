"""The result that the caller gets if its call fails, and the notes that explain an error."""

from typing import Generic, TypeVar

from waypost._balance.retries import EARLIER_WAIT, UNSENT_KINDS, CallState, FailureKind, Return
from waypost._calls.adapter import TIMER_ACCURACY
from waypost._calls.settings import EffectiveSettings
from waypost._client.consumer.service import StartedCall
from waypost._net.host_port import join_host_port

_R = TypeVar("_R")


class KeptResult(Generic[_R]):
    """The response or the error that the caller gets if no further attempt of its call succeeds.

    Attributes:
        value: The response or the error, or None before the first failure and after the call.
        is_response: Whether the latest failed attempt that was kept has got a response from its
            instance. With gRPC, an exception carries that response.
    """

    def __init__(self) -> None:
        self.value: _R | BaseException | None = None
        self.is_response = False

    def keep_response(self, response: _R) -> None:
        """Keep a response with a failing status, such as 503."""
        self.value = response
        self.is_response = True

    def keep_failure(
        self, error: Exception, kind: FailureKind, started: StartedCall, tried: tuple[str, ...]
    ) -> None:
        """Keep the error of an attempt, with a note on the instances that the call has tried."""
        # A 429 with its ``Retry-After`` is more useful than the refused connection of its retry.
        if self.is_response and kind in UNSENT_KINDS:
            return

        self.value = error
        self.is_response = kind == "status"
        instance = started.instance
        error.add_note(
            f"Waypost tried these instances of {started.service.name}: "
            f"{', '.join(dict.fromkeys(tried))}. This error is from the attempt at "
            f"{join_host_port(instance.host, instance.port)}."
        )


def note_on_giving_up(
    step: Return,
    settings: EffectiveSettings,
    state: CallState,
    *,
    elapsed_s: float,
    has_had_instance: bool,
) -> str:
    """Explain why a call makes no further attempt.

    The note names the settings that have played a part, because the caller's own code does not
    show them.

    Args:
        step: The decision to give up.
        settings: The call's settings.
        state: The call's failures and waits.
        elapsed_s: The time since the call began.
        has_had_instance: Whether the service is known to have had an instance.
    """
    applied: list[str] = []
    if any(failure.kind == "attempt_timeout" for failure in state.failures):
        applied.append("attempt_timeout")
    if elapsed_s >= TIMER_ACCURACY * settings.deadline_s:
        applied.append("deadline")
    if state.waited_s > 0 or step is EARLIER_WAIT:
        applied.append("wait")

    sentences = [f"Waypost made no further attempt, because {step.why}."]
    sentences += [f"The setting {name} is {settings.values[name]:g} s." for name in applied]
    if not has_had_instance and not state.waited_s:
        sentences.append("To wait for a service's first instance, set wait in its call settings.")
    return " ".join(sentences)
