"""The findings of ``waypost doctor --notify``."""

from waypost._base.protocol.native.diagnostics import NotifyTest
from waypost._cli.doctor.findings import Finding


def rate_tests(tests: list[NotifyTest]) -> list[Finding]:
    """Return a finding for each node, and a bad one if no node has a URL."""
    findings = list(map(_rate, tests))
    if not any(test.result in ("delivered", "failed") for test in tests):
        remedy = "Start the nodes with --notify-url-file FILE."
        findings.append(Finding("notify", "bad", "No node that responded has a URL.", remedy))
    return findings


def _rate(test: NotifyTest) -> Finding:
    check = f"notify {test.node}"
    match test.result:
        case "delivered":
            return Finding(check, "good", "The receiver has accepted a test message.")
        case "failed":
            remedy = "Correct the URL's file or the network, and try again. No restart is needed."
            return Finding(check, "bad", test.why, remedy)
        case "off":
            return Finding(check, "note", "The node runs without --notify-url-file.")
        case "unknown":
            return Finding(check, "poor", f"The node was not tested. {test.why}")
