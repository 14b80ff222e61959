"""Read-only diagnostics for the console, the command line and Prometheus.

``operations`` serves the queries. ``history`` finds past changes, ``node_reports`` collects the
state of all nodes, and ``node_metrics`` builds the metrics. ``monitor`` detects problems that only
show over time, and ``disk_space`` warns before the disk is full.
"""
