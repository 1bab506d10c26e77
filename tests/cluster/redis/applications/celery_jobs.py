"""A Celery application with default settings."""

from celery import Celery
from support import URL

app = Celery("celery_jobs", broker=URL, backend=URL)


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
