"""Tests of the whole system: real processes, networks and third-party programs."""
