"""The client-facing core of a node: operations, the write queue, sessions and watches."""
