"""Benchmarks that need the tests' clients or scenarios: ``python -m tests.measurements.NAME``.

console      history queries and the web console on a large registry (requires Chromium)
crash        the acknowledged writes that survive 200 kills of the registry
hostile      the longest event loop iteration that a hostile request causes
nacos        the Nacos API: throughput, a push to 1,000 clients, and memory with 10,000 clients
sync         the time to copy a large Consul catalog, and the CPU use afterward
xds_reports  the CPU time of a node for Envoy's access logs, and during a flood of reports
"""
