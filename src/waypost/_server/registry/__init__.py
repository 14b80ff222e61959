"""What a node does for its clients: verbs, the write queue, sessions and watches."""
