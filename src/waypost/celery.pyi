from waypost.integrations.celery import *  # noqa: F403
