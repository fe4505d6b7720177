"""Prints when the local Patroni stops reporting that it is the primary, or when a session ends.

Usage: demotion.py [CONNECTION-STRING]
"""

import json
import sys
import time
import urllib.error
import urllib.request

import psycopg

INTERVAL = 0.1
MAX_POLLS = 6000


def watch_patroni() -> None:
    sys.stdout.write("watching\n")
    for _ in range(MAX_POLLS):
        try:
            urllib.request.urlopen("http://127.0.0.1:8008/primary").close()
        except urllib.error.HTTPError:
            return
        time.sleep(INTERVAL)


def watch_session(url: str) -> None:
    connection = psycopg.connect(url, autocommit=True)
    sys.stdout.write("watching\n")
    try:
        connection.execute("SELECT pg_sleep(600)")
    except psycopg.OperationalError:
        return


if __name__ == "__main__":
    if len(sys.argv) > 1:
        watch_session(sys.argv[1])
    else:
        watch_patroni()
    sys.stdout.write(json.dumps({"nanoseconds": time.monotonic_ns()}) + "\n")
