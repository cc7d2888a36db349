"""A Gunicorn configuration that sends the error and access logs of all workers to one queue.

MPQUEUE_LOG=weblog gunicorn --config gunicorn_log.py wsgi_app:app
mpqueue logd weblog --file web.log --max-bytes 100M
"""

import os

logconfig_dict = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "queue": {
            "()": "mpqueue.logging.QueueHandler",
            "queue": os.environ.get("MPQUEUE_LOG", "weblog"),
            "durability": "interval",
        },
    },
    "root": {"level": "INFO", "handlers": ["queue"]},
    "loggers": {
        "gunicorn.error": {"level": "INFO", "handlers": ["queue"], "propagate": False},
        "gunicorn.access": {"level": "INFO", "handlers": ["queue"], "propagate": False},
    },
}
