"""A backend for Django's Tasks API, and the `mpqueue_work` command that runs its tasks.

Requires the `django` extra.
"""

from mpqueue._util.extras import library

library("django.tasks", "django", "mpqueue.django")

from mpqueue.django.backend import Backend  # noqa: E402

__all__ = ["Backend"]
