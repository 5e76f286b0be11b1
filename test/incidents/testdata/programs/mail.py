"""A Celery task, and a Flask application that queues it. As a script, it keeps a backlog in the queue."""

import time

import celery
import flask
import redis

BROKER = "redis://redis"
BACKLOG_JOBS = 40
JOB_SECONDS = 0.25

app = celery.Celery(broker=BROKER)
app.conf.worker_redirect_stdouts = False
broker = redis.Redis.from_url(BROKER)
web = flask.Flask(__name__)


@app.task(name="send")
def send(queued: float) -> None:
    time.sleep(JOB_SECONDS)
    print(f"ok {time.time() - queued:.3f}s", flush=True)


@web.get("/outbox")
def count() -> dict[str, int]:
    return {"waiting": broker.llen("celery")}


@web.post("/outbox")
def enqueue() -> tuple[str, int]:
    return send.delay(time.time()).id, 202


if __name__ == "__main__":
    while True:
        for _ in range(BACKLOG_JOBS - broker.llen("celery")):
            send.delay(time.time())
        time.sleep(2)
