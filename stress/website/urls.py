"""A view that enqueues the jobs in the request, and then accepts them with status 202."""

import json

from django.http import HttpRequest, HttpResponse
from django.urls import path

from website import tasks


def submit(request: HttpRequest) -> HttpResponse:
    for number, kind in json.loads(request.body):
        tasks.work.enqueue(number, kind)
    return HttpResponse(status=202)


urlpatterns = [path("jobs", submit)]
