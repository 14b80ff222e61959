"""Simulate the tail latency of load-balancing policies.

Run it with ``python -m benchmarks.balancing [--seeds N]``. ``simulation`` simulates the clients and
servers, and ``rivals`` implements the policies of other systems. Waypost's policies run on the real
``Pool``, with weights that the real ``LoadWeights`` computes from the data available to a server
hook.
"""
