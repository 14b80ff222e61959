from waypost.integrations.grpc.aio import *  # noqa: F403
