"""Django settings. The queue uses its default options."""

import os
from pathlib import Path

DIRECTORY = Path(os.environ["POOL_STORM"])

SECRET_KEY = "unused"
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = ["mpqueue.django", "website"]
ROOT_URLCONF = "website.urls"
TASKS = {"default": {"BACKEND": "mpqueue.django.Backend", "LOCATION": DIRECTORY / "spool"}}
LOGGING = {
    "version": 1,
    "handlers": {"stderr": {"class": "logging.StreamHandler", "level": "WARNING"}},
    "root": {"handlers": ["stderr"]},
}
