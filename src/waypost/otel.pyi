from waypost.integrations.otel import *  # noqa: F403
