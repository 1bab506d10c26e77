"""A Celery application with default settings, except for those in CELERY_SETTINGS."""

import json
import os

from celery import Celery

URL = os.environ["REDIS_URL"]

app = Celery("celery_jobs", broker=URL, backend=URL)
app.conf.update(json.loads(os.environ.get("CELERY_SETTINGS", "{}")))


@app.task
def double(number):
    return 2 * number


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def fail_once(task):
    if task.request.retries == 0:
        raise task.retry(countdown=0.1)
    return task.request.retries


@app.task
def fail():
    raise ValueError("expected")
