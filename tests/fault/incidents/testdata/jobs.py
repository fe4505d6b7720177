"""A Celery application. As a script, it submits batches of tasks, and prints a line for each result."""

import time

from celery import Celery

BROKER = "redis://127.0.0.1:7002/0"

app = Celery("jobs", broker=BROKER, backend=BROKER)


def square(number: int) -> int:
    return number * number


square_task = app.task(square, name="square")

if __name__ == "__main__":
    # The pauses leave the worker in blocking reads, sometimes for more than a minute.
    for pause in [2, 20, 5, 80] * 1000:
        for number in range(20):
            assert square_task.delay(number).get(timeout=60) == number * number
            print("done", flush=True)
            time.sleep(0.2)

        time.sleep(pause)
