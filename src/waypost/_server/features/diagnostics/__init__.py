"""Read-only diagnostics for the console, the command line and Prometheus.

``history`` queries past changes, and ``overview`` reports current problems. ``consensus_trace`` and
``consumers`` record observations in each node's memory, and ``node_reports`` collects them from all
nodes. ``node_metrics`` builds the metrics.
"""
