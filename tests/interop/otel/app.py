"""An application that knows nothing of the mesh: opentelemetry-instrument gives it its spans. Usage: PORT [NEXT]."""

import itertools
import sys

import flask
import prometheus_client
import requests

app = flask.Flask(__name__)
calls = itertools.count()
seconds = prometheus_client.Histogram("order_seconds", "How long an order takes.")


def order(number: int) -> tuple[str, int]:
    """Ask the next service. The last one fails every other time, and answers with the header of its trace."""
    with seconds.time():
        if len(sys.argv) > 2:
            answer = requests.get(f"http://127.0.0.1:{sys.argv[2]}/orders/{number}", timeout=10)
            return answer.text, answer.status_code
        return flask.request.headers.get("traceparent", ""), 200 if next(calls) % 2 else 503


app.add_url_rule("/orders/<int:number>", view_func=order)
app.add_url_rule("/metrics", view_func=prometheus_client.generate_latest)
app.run(host="127.0.0.1", port=int(sys.argv[1]))
