"""Tail latency of balancing policies, simulated: ``python -m benchmarks.balancing [--seeds N]``.

``world`` has the servers, and ``rivals`` the policies of others.  Ours is the shipped ``Pool``,
with the weights that the shipped ``LoadWeights`` makes of what a server hook can measure.
"""
