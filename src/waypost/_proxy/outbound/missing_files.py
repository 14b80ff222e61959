"""Asks another version of a service for a file or a route that one version lacks.

Two versions of a web site normally have different scripts, styles and images. While both get calls,
a browser may request a file from the version that does not have it. The same goes for the URLs of
a page's data and forms. See ``pages``.
"""

from msgspec.structs import replace

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._calls.call import BalancedCall
from waypost._calls.failover import Step
from waypost._client.consumer.service import StartedCall
from waypost._protocol.reports.statuses import status_of_http
from waypost._proxy.forward import Attempt
from waypost._proxy.outbound.pages import NO_PAGE_LOAD, PageRequest


def after_page_response(
    call: BalancedCall[Attempt], page: PageRequest, started: StartedCall, attempt: Attempt
) -> Step | None:
    """Record a response, and return the call's next step.

    ``attempt`` has the response, and ``started`` is the balancer's record of that attempt.

    Return None if the caller gets this response. If the version lacks the requested file, the next
    step is an instance of another version. That happens at most once in a call.
    """
    response = attempt.response
    assert response is not None
    page.mark(response, started.instance.version)

    if not page.is_lacking(response):
        return call.after_response(started, attempt)
    if not call.can_resend or not page.may_ask_another(response):
        return call.after_response(_outside_page_load(started), attempt)

    first_miss = page.started_without_file
    if first_miss is None:
        other = _pick_other_version(call, started)
        if other is not None:
            page.started_without_file = started
            _end_outside_page_load(call, started, response.status)
            return other
    elif first_miss.instance.version != started.instance.version:
        # Both versions lack the file, so it is really missing. Count the earlier attempt too.
        started.service.traffic.count_missing_file(first_miss)
    return call.after_response(started, attempt)


def _pick_other_version(
    call: BalancedCall[Attempt], started: StartedCall
) -> TrackedEndpoint | None:
    for version in started.service.pool.shared_versions - {started.instance.version}:
        if (endpoint := call.pick_of(version)) is not None:
            return endpoint
    return None


def _outside_page_load(started: StartedCall) -> StartedCall:
    """Return a record that replaces an answered attempt's, and counts for no page load."""
    started.service.traffic.note_response(started)
    return replace(started, page_part=NO_PAGE_LOAD)


def _end_outside_page_load(call: BalancedCall[Attempt], started: StartedCall, code: int) -> None:
    """End an attempt whose version lacks a file, without counting it for a page load.

    Versions normally differ in their files, so a rollout must not hold this against one.
    """
    without_page = _outside_page_load(started)

    status = status_of_http(code)  # This is "" if the code means success.
    outcome: Outcome = "client_error" if status else "success"
    call.end(without_page, outcome, status=status, error_name=status, has_response=True)
    call.limit_to_time_left()  # The next attempt must end by the deadline of the call.
