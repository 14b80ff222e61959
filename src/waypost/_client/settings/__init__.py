"""The settings of a client, from its arguments, its environment and its installed extras."""
