# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Report, wait for and close the sessions of a node."""

from __future__ import annotations

import time
from typing import Any
from urllib.parse import urlencode

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.patterns import uncovered

MAX_TIMEOUT = 24 * 60 * 60
POLL_INTERVAL = 0.5
# The proxy may use all of the timeout to close sessions, so the task waits this much longer.
CLOSE_MARGIN = 5
# The servers limit how long one request can wait for proxies.
MAX_WAIT = 30
# A proxy serves a removed instance's late callers for this many seconds.
LATE_CALLS = 3


def check_session_options(params: dict[str, Any]) -> None:
    """Reject session options that can't take effect."""
    for name in ("wait_sessions", "close_sessions"):
        if params[name] and (not params["drained"] or params["state"] != "present"):
            raise MeshError("invalid", f"{name} requires drained=true and state=present")
    if not 1 <= params["sessions_timeout"] <= MAX_TIMEOUT:
        raise MeshError("invalid", f"sessions_timeout must be between 1 and {MAX_TIMEOUT} seconds")


def follow_sessions(module: AnsibleModule, api: Client, path: str, result: dict[str, Any]) -> None:
    """Add the open sessions to result, after closing them or waiting for them if the task asks for that."""
    close, timeout = module.params["close_sessions"], module.params["sessions_timeout"]
    wait = close or module.params["wait_sessions"]
    try:
        status = api.call("GET", path)
    except MeshError:
        if not wait:
            return  # the drain itself has succeeded
        raise
    if close and (status["open_sessions"] or not status.get("close_sessions_within")):
        result["changed"] = True
        if not module.check_mode:
            body = {"reason": status.get("reason", ""), "close_sessions_within": f"{timeout}s"}
            api.call("PUT", path, body, repeat=True)
    if wait and not module.check_mode:
        deadline = time.monotonic() + timeout + (CLOSE_MARGIN if close else 0)
        wait_for_callers(api, status, deadline)
        status = wait_for_sessions(api, path, deadline)
    if not status.get("incomplete"):
        result.update(open_sessions=status["open_sessions"], sessions=status["sessions"])


def wait_for_callers(api: Client, status: dict[str, Any], deadline: float) -> None:
    """Wait until the callers' proxies know of the drain. Until then, new sessions can still arrive."""
    if not status["services"]:
        return
    while True:
        seconds = max(1, min(int(deadline - time.monotonic()), MAX_WAIT))
        query = urlencode({**status["position"], "callers_of": status["services"], "wait": f"{seconds}s"}, doseq=True)
        if api.call("GET", f"/v1/rollout?{query}", timeout=seconds + api.timeout).get("done"):
            return
        if time.monotonic() >= deadline:
            raise MeshError("timeout", "the node is drained, but not all callers have applied the drain in time")
        time.sleep(POLL_INTERVAL)


def wait_for_sessions(api: Client, path: str, deadline: float) -> dict[str, Any]:
    """Wait until the node reports that it has no open sessions, and return its drain status."""
    while True:
        status = api.call("GET", path)
        if not status["open_sessions"] and not status.get("incomplete"):
            return status
        if time.monotonic() >= deadline:
            problem = status.get("incomplete") or f"{status['open_sessions']} are still open"
            raise MeshError("timeout", f"the node is drained, but its sessions have not closed in time: {problem}")
        time.sleep(POLL_INTERVAL)


def wait_for_removed_services(module: AnsibleModule, api: Client, path: str) -> None:
    """Wait until the node has no instances or sessions of the services that it is about to lose."""
    last_used = time.monotonic()
    deadline = last_used + module.params["sessions_timeout"]
    while time.monotonic() - last_used < LATE_CALLS:
        status = api.call("GET", path)
        # A destination is spiffe://DOMAIN/ns/NAMESPACE/svc/NAME.
        called = ["/".join(session["destination"].split("/")[-3::2]) for session in status["sessions"]]
        in_use = uncovered(sorted({*status["services"], *called}), module.params["services"])
        problem = f"still in use: {', '.join(in_use)}" if in_use else status.get("incomplete")
        if problem:
            last_used = time.monotonic()
            if last_used >= deadline:
                module.warn(f"timed out waiting for the removed services, so their sessions are cut: {problem}")
                return
        time.sleep(POLL_INTERVAL)
