"""Routing rules and rollouts, and the decision about which instances get calls."""
