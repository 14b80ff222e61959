"""Deterministic simulation of whole clusters in one process, on virtual time.

The nodes run the production code for consensus, replicas and catalogs, and some runs also use the
real write-ahead log. The simulator provides the network, disks, clocks, operators and clients, and
injects faults. Invariants are checked after every step. At the end, the faults stop and the cluster
must converge.

Start with ``plan`` (the choices derived from a seed), then read ``simulation`` (the event loop) and
``oracle`` (the checks). A seed produces the same trace on every machine.

The design follows the simulators of FoundationDB and TigerBeetle and the fuzzer of openraft.
"""
