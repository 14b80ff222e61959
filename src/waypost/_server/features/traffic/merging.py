"""Merge the sums of the consumers and the providers, so that each call counts once.

Reports carry no request ids, so the two sides can only be compared by their sums. ``merge`` returns
the consumers' sums, plus whatever only the providers have reported.

For example, the consumers report 80 requests and 2 errors, and the providers 100 requests and 5
errors. ``provider_only`` is then 20 requests and 3 errors, and the result is 100 requests and 5
errors.

Taking the larger side as a whole would lose what only the smaller one sees. A provider never sees a
failed connection, and a consumer never sees the errors of the callers that do not report.
"""

from waypost._base.protocol.reports.statuses import CANCELED, CONNECT, UNKNOWN
from waypost._server.features.traffic.sums import Sums, statuses_of_kind, total_of


def merge(consumers: Sums | None, providers: Sums | None) -> Sums:
    """Return the attempts that the consumers or the providers have reported, each once."""
    if providers is None:
        return consumers or Sums()
    if consumers is None:
        return provider_only(Sums(), providers)

    added = provider_only(consumers, providers)
    total = total_of((consumers, added))

    # gRPC's load reports have no statuses, so they count client errors as errors.
    if consumers.has_reporter("grpc"):
        mistaken = _mistaken_errors(consumers, providers, added)
        if mistaken > 0:
            total.errors -= mistaken
            total.statuses[UNKNOWN] -= mistaken
    return total


def _mistaken_errors(consumers: Sums, providers: Sums, added: Sums) -> float:
    """Estimate how many of the consumers' errors are really client errors. It may be negative.

    If 10 calls end with NOT_FOUND, a gRPC consumer reports 10 errors with an unknown status, and
    the provider reports 10 client errors. Each such call adds one to all three counts below, so the
    smallest count is the estimate. ``added`` is the result of ``provider_only``.
    """
    unknown_errors = consumers.statuses.get(UNKNOWN, 0)
    errors_of_consumers_only = consumers.errors - providers.errors

    # Calls from consumers that do not report cannot have been mistaken, so leave their share out.
    accounted_share = 1 - (added.unaccounted_share or 0)
    client_errors_of_providers_only = added.client_errors * accounted_share

    return min(unknown_errors, client_errors_of_providers_only, errors_of_consumers_only)


def provider_only(consumers: Sums, providers: Sums) -> Sums:
    """Return the part of the providers' sums that the consumers have not reported."""
    missing_latency_share = _missing_share(sum(consumers.latency), sum(providers.latency))
    result = providers.latency_only(missing_latency_share)

    unaccounted_share = unaccounted_share_of(consumers, providers)
    result.provider_requests = providers.requests
    result.unaccounted = providers.requests * unaccounted_share
    result.requests = result.unaccounted

    result.errors = _provider_only_errors(consumers, providers, unaccounted_share)
    result.overdue = max(0, providers.overdue - consumers.overdue)
    result.client_errors = max(0, providers.client_errors - consumers.client_errors)
    result.redirects = max(0, providers.redirects - consumers.redirects)
    _add_statuses(result, _status_differences(consumers, providers, unaccounted_share))
    return result


def unaccounted_share_of(consumers: Sums, providers: Sums) -> float:
    """Return the share of the providers' requests that the consumers have not reported."""
    # An attempt that could not connect never reached a provider, so it matches none of the
    # providers' requests.
    arrived_requests = consumers.requests - consumers.statuses.get(CONNECT, 0)
    return _missing_share(arrived_requests, providers.requests)


def _provider_only_errors(consumers: Sums, providers: Sums, unaccounted_share: float) -> float:
    """Return the number of errors that only the providers have reported."""
    # If a consumer abandons a call, the provider counts an error with the status CANCELED. That
    # error is left out if the consumer reports, because the consumer's view of the call is used.
    accounted_cancellations = providers.statuses.get(CANCELED, 0) * (1 - unaccounted_share)
    provider_errors = providers.errors - accounted_cancellations

    # A provider cannot see a failure to connect, so that error matches none of its errors.
    consumer_errors = consumers.errors - consumers.statuses.get(CONNECT, 0)
    return max(0, provider_errors - consumer_errors)


def _status_differences(
    consumers: Sums, providers: Sums, unaccounted_share: float
) -> dict[str, float]:
    """Return the providers' count of each status minus the consumers' count.

    As for the errors, only the cancellations by consumers that do not report are included.
    """
    differences = dict[str, float]()
    for status, count in providers.statuses.items():
        included = count * unaccounted_share if status == CANCELED else count
        differences[status] = included - consumers.statuses.get(status, 0)
    return differences


def _add_statuses(result: Sums, differences: dict[str, float]) -> None:
    """Give the errors and client errors of ``result`` the statuses from ``differences``.

    The two sides may label one error differently, such as "500" and "exception". The differences
    then add up to more than the errors of ``result``, so they are scaled down to that number.
    """
    failures = statuses_of_kind(differences, are_failures=True)
    client_errors = statuses_of_kind(differences, are_failures=False)
    for total, statuses in (result.errors, failures), (result.client_errors, client_errors):
        if total and statuses:
            result.add_statuses(statuses, min(1, total / sum(statuses.values())))


def _missing_share(consumer_count: float, provider_count: float) -> float:
    """Return the share of the providers' count that the consumers' count does not cover."""
    return max(0, 1 - consumer_count / provider_count) if provider_count else 0
