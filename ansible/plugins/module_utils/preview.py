# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Check mode's warnings about a task's effect on live calls. A preview that fails never fails the task."""

from __future__ import annotations

from typing import Any

from .api import Client, MeshError

# The time limit for a preview, in seconds. It is longer than the servers wait for a silent host.
TIMEOUT = 6
TIME_PER_RESOURCE = 0.005

MISSING = "no preview of this change's effect on live calls: "
# Ansible prints identical warnings once for each run. Only for 0.7.0: the next release can drop this.
OLD_SERVERS = MISSING + "the servers run 0.7.0, which can't compute one"
NOT_COMBINED = "this task can't be previewed together with the earlier ones, so their combined effect may be missing"

# The kinds that can't affect calls.
UNRELATED = ("token", "set", "policy", "role", "join_rule")
REJECTED = ("invalid", "conflict", "permission", "too_large")


def task_warnings(api: Client, own: list[dict[str, Any]], earlier: list[dict[str, Any]]) -> list[str]:
    """Return the warnings about a task's predicted changes, given those of the earlier tasks."""
    own = [change for change in own if change["kind"] not in UNRELATED]
    earlier = [change for change in earlier if change["kind"] not in UNRELATED]
    if not own:
        return []

    try:
        return describe(effect_after(api, own, earlier), own + earlier)
    except MeshError as err:
        return [missing(err)]


def drain_warnings(api: Client, ref: dict[str, Any], close_within: int) -> list[str]:
    """Return the warnings about draining a node, and about closing its sessions unless close_within is 0 seconds."""
    request = {"close_sessions_within": f"{close_within}s"} if close_within else {}

    try:
        return describe(api.call("POST", "/v1/preview", {"drain": {"ref": ref, "request": request}}, TIMEOUT), [])
    except MeshError as err:
        return [missing(err)]


def missing(error: MeshError) -> str:
    """Explain why there is no preview."""
    if error.code == "not_found":
        return OLD_SERVERS

    return MISSING + ("the servers did not respond in time" if error.code == "outcome_unknown" else str(error))


def effect_after(api: Client, own: list[dict[str, Any]], earlier: list[dict[str, Any]]) -> dict[str, Any]:
    """Return what a task adds to the effect of the earlier ones, which may cover its callers or remove their cover."""
    try:
        effect = request_effect(api, earlier + own)
        if earlier and effect.get("findings"):
            known = {key_of(finding) for finding in request_effect(api, earlier).get("findings", [])}
            effect["findings"] = [finding for finding in effect["findings"] if key_of(finding) not in known]
    except MeshError as err:
        if not earlier or err.code not in REJECTED:
            raise
        effect = request_effect(api, own)
        effect.setdefault("incomplete", []).append(NOT_COMBINED)

    return effect


def request_effect(api: Client, changes: list[dict[str, Any]]) -> dict[str, Any]:
    """Ask the servers for the effect of the last change to each resource."""
    last = {change["path"]: change for change in changes}.values()
    body = {
        "resources": [{"kind": change["kind"], "spec": change["after"]} for change in last if change.get("after")],
        "delete": [change["ref"] for change in last if not change.get("after")],
    }

    return api.call("POST", "/v1/preview", body, TIMEOUT + int(len(last) * TIME_PER_RESOURCE))


def key_of(finding: dict[str, Any]) -> tuple[str, ...]:
    """Identify a finding. The text of one about a caller changes with the traffic."""
    if finding.get("source"):
        return finding["type"], finding["source"], finding.get("destination", "")

    return (finding["text"],)


def describe(effect: dict[str, Any], changes: list[dict[str, Any]]) -> list[str]:
    """Return the sentences of an effect, without the gains that only restate one of the changes."""
    written = [change["name"] for change in changes if change["kind"] == "intention" and change.get("after")]

    def is_evident(gain: dict[str, Any]) -> bool:
        return 0 < len(written) == len(changes) or f"{gain.get('source')} → {gain.get('destination')}" in written

    warnings = [one["text"] for one in effect.get("findings", []) if one["type"] != "gain" or not is_evident(one)]
    if effect.get("omitted"):
        warnings.append(f"this change affects {effect['omitted']} more callers")

    return [*warnings, *effect.get("incomplete", [])]
