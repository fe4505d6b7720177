"""A Django site and its Celery task. The environment has the addresses of the other machines."""

import os
import socket
import sys
import time
from contextlib import closing

import django
from celery import Celery
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.urls import path


def database(host: str, port: int) -> dict[str, object]:
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        "USER": "shop",
        "HOST": host,
        "PORT": port,
        "OPTIONS": {"connect_timeout": 10},
    }


settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="test",
    TIME_ZONE="UTC",
    DATABASES={
        "default": database(os.environ["DB1"], 6432),
        "either": database(os.environ["DB1"] + "," + os.environ["DB2"], 5432),
        "floating": database(os.environ["FLOATING"], 5432),
    },
)
django.setup()

queue = Celery("shop", broker=f"redis://:shop@{os.environ['DB2']}:6379/0")


@queue.task  # type: ignore[untyped-decorator]  # Celery has no type annotations
def ship(order: int) -> None:
    with closing(connections["default"]) as connection, connection.cursor() as cursor:
        cursor.execute("UPDATE orders SET shipped_by = %s WHERE id = %s", [socket.gethostname(), order])


def order(request: HttpRequest) -> HttpResponse:
    with connections["default"].cursor() as cursor:
        cursor.execute("INSERT INTO orders DEFAULT VALUES RETURNING id")
        ship.delay(cursor.fetchone()[0])

    return HttpResponse("served by " + socket.gethostname())


def report(request: HttpRequest, alias: str) -> HttpResponse:
    time.sleep(float(request.GET.get("delay", 0)))

    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT pg_is_in_recovery()")
        role = "replica" if cursor.fetchone()[0] else "primary"

    return HttpResponse(f"served by {socket.gethostname()} from the {role}")


def server_error(request: HttpRequest) -> HttpResponse:
    return HttpResponse(f"{socket.gethostname()}: {sys.exc_info()[1]!r}", status=500)


handler500 = server_error
urlpatterns = [path("order", order), path("report/<alias>", report)]
application = get_wsgi_application()
