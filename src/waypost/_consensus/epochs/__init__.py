"""Membership changes, epoch handover and catch-up for one node, implemented without I/O."""
