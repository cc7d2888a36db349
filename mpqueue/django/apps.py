"""The configuration of the Django application."""

from django.apps import AppConfig


class MpqueueConfig(AppConfig):
    """Provides the `mpqueue_work` command. The application has no models."""

    name = "mpqueue.django"
    label = "mpqueue"  # The default label would be "django".
