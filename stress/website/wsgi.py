"""The WSGI application. It is loaded completely, so that a replacement web worker starts fast."""

from django.core.wsgi import get_wsgi_application
from django.urls import resolve

application = get_wsgi_application()
resolve("/jobs")
