"""Read-only diagnostics for the console, the command line and Prometheus.

``operations`` serves the queries, with the help of ``service_list`` and ``dependencies``.
``history`` finds past changes, ``node_reports`` collects the state of all nodes, and
``node_metrics`` builds the metrics. ``monitor`` detects problems that only show over time, for
which ``service_scan`` judges the changed services. ``disk_space`` warns before the disk is full.
``placements`` compares the deployed programs with their records, and ``silent_machines`` turns the
effects of a lost machine into one problem.
"""
