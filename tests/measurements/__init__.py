"""Benchmarks that need the tests' clients or scenarios: ``python -m tests.measurements.NAME``.

crash        the acknowledged writes that survive 200 kills of the registry
deploys      the rows of the matrix that need machines with systemd (requires root)
hostile      the longest event loop iteration that a hostile request causes
nacos        the Nacos API: throughput, a push to 1,000 clients, and memory with 10,000 clients
xds_reports  the CPU time of a node for Envoy's access logs, and during a flood of reports
"""
