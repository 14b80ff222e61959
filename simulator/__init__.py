"""Runs whole clusters in one process, on virtual time, from one seed.

The nodes run the shipped code: members and their consensus cores, replicas and catalogs, and in
some runs the write-ahead log.  The simulator provides their environment: the network, the disks,
the clocks, the power supply, operators and clients, and every fault that a cluster has to survive.
During a run, each step is checked against the invariants.  Then the faults stop, and the cluster
must come to rest.

Read ``plan`` first (what a seed decides), then ``world`` (how a run goes) and ``oracle`` (what is
checked).  The same seed gives the same run on every machine, down to the last bit of its trace.

Modelled on the simulators of FoundationDB and TigerBeetle, and on the fuzzer of openraft.
"""
