from waypost.integrations.grpc import *  # noqa: F403
