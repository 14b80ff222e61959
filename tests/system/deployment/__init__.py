"""One secured deployment with every feature, tested under faults against a fixed address list."""
