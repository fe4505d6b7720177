#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Manage and drain nodes."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_node
short_description: Manage nodes in a meshd service mesh
description:
  - Sets a node's labels and the services it is allowed to run. Omitted options keep their current values.
  - Can also drain a node before maintenance so that new requests go to other nodes, and undrain it afterward.
  - The node is created if it doesn't exist, unless the task only drains, undrains or waits for it.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Performs a dry run on the servers and reports what would change.
    support: full
  diff_mode:
    description: Shows the changes to the node.
    support: full
options:
  name:
    description: The name of the node.
    type: str
    required: true
  services:
    description: The services that the node is allowed to run, such as C(web), C(ns/web), C(ns/*) or C(*).
    type: list
    elements: str
  labels:
    description: Arbitrary key-value pairs to attach to the node.
    type: dict
  addresses:
    description:
      - The node's IP addresses. Hosts with traffic capture enabled use the mesh to connect to this node's instances at
        these addresses.
      - Adding an address requires write permission on all services.
    type: list
    elements: str
  drained:
    description: Whether the node should be drained. A drained node receives no new requests.
    type: bool
  reason:
    description: A note that explains why the node is drained.
    type: str
  if_reason:
    description:
      - Undrains the node only if it was drained with this I(reason), so that a playbook doesn't undo someone else's
        drain.
      - Requires I(drained=false).
    type: str
  healthy_for:
    description:
      - Waits until the node has been healthy for this many seconds without a break, before it is drained or undrained.
        Choose a time longer than the health checks need to detect a failure.
      - A node is healthy if all of its instances are, and each entry in its I(services) matches at least one of them.
    type: int
  healthy_timeout:
    description: The time limit for I(healthy_for), in seconds, after which the task fails.
    type: int
    default: 120
  wait_sessions:
    description:
      - Waits until callers have stopped sending new traffic to the drained node and have closed their open sessions.
      - The task fails if sessions are still open after I(sessions_timeout), or if the node can't report them. The node
        stays drained.
      - Requires I(drained=true).
    type: bool
    default: false
  close_sessions:
    description:
      - Makes the node's proxy close the open sessions gradually within I(sessions_timeout), in pauses between exchanges
        where possible. Implies I(wait_sessions).
      - Requires I(drained=true).
    type: bool
    default: false
  wait_removed:
    description:
      - Before it changes I(services), waits until the node has deregistered all other services and their requests have
        finished. Otherwise, a node that loses a service cuts its requests.
      - After I(sessions_timeout), the task warns and makes the change anyway.
    type: bool
    default: false
  sessions_timeout:
    description: The time limit for I(wait_sessions), I(close_sessions) and I(wait_removed), in seconds.
    type: int
    default: 30
  state:
    description:
      - Whether the node should exist. Deleting a node removes its instances from the mesh and disconnects its agent.
    type: str
    choices: [present, absent]
    default: present
"""

EXAMPLES = r"""
- name: Drain a node
  meshd.mesh.mesh_node:
    name: vm-017
    drained: true
    reason: OPS-77

- name: Drain a database host, and close its sessions within two minutes
  meshd.mesh.mesh_node:
    name: db-2
    drained: true
    close_sessions: true
    sessions_timeout: 120

- name: Allow the node to run both web and api
  meshd.mesh.mesh_node:
    name: vm-017
    services: [web, api]
    labels:
      rack: r12
"""

RETURN = r"""
node:
  description: The node's C(spec) and C(status). In check mode, this is the existing node, if any.
  returned: when I(state=present)
  type: dict
  sample: {"name": "vm-017", "spec": {"name": "vm-017", "services": ["web"]}, "status": {"state": "connected"}}
changes:
  description: The changes made to the node or, in check mode, the changes that would be made.
  returned: success
  type: list
  elements: dict
open_sessions:
  description: The number of sessions that callers still have open to the node.
  returned: when I(drained=true) and the node can report its sessions
  type: int
sessions:
  description: The open sessions, grouped by caller, instance and port.
  returned: when I(drained=true) and the node can report its sessions
  type: list
  elements: dict
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.drain import (
    check_session_options,
    follow_sessions,
    wait_for_removed_services,
)
from ansible_collections.meshd.mesh.plugins.module_utils.health import check_health_options, wait_until_healthy
from ansible_collections.meshd.mesh.plugins.module_utils.preview import drain_warnings
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    apply,
    delete,
    difference,
    find,
    path_of,
    predicted_spec,
    ref_of,
    run,
    without_empty,
)

MAX_REASON = 256


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write, drain or delete the node."""
    spec = without_empty({name: module.params[name] for name in ("name", "services", "labels", "addresses")})
    ref = ref_of("node", spec)
    check_session_options(module.params)
    check_health_options(module.params)
    if module.params["if_reason"] is not None and module.params["drained"] is not False:
        raise MeshError("invalid", "if_reason requires drained=false")
    if module.params["state"] == "absent":
        return delete(module, api, [ref])
    if len((module.params["reason"] or "").encode()) > MAX_REASON:
        raise MeshError("invalid", f"reason is too long: the maximum is {MAX_REASON} bytes")
    # Draining a misspelled name must fail. Otherwise, maintenance would start on a node that still receives requests.
    waits = module.params["healthy_for"] is not None
    must_exist = (waits or module.params["drained"] is not None) and list(spec) == ["name"]
    predicted = predicted_spec(module, api, ref)
    node = api.call("GET", path_of(ref)) if must_exist and not predicted else find(api, ref)
    changes_services = node and "services" in spec and spec["services"] != node["spec"].get("services", [])
    if module.params["wait_removed"] and changes_services and not module.check_mode:
        wait_for_removed_services(module, api, path_of(ref) + "/drain")
    result = apply(module, api, [{"kind": "node", "spec": {**(predicted or node.get("spec", {})), **spec}}])
    if not module.check_mode:
        node = find(api, ref)
        if waits:
            wait_until_healthy(api, node, module.params["healthy_for"], module.params["healthy_timeout"])
    wish, drained = module.params["drained"], bool(node.get("status", {}).get("drain"))
    if drained and module.params["if_reason"] is not None:
        reason = api.call("GET", path_of(ref) + "/drain").get("reason", "")
        if reason != module.params["if_reason"]:
            result["warnings"].append(f"node {spec['name']} stays drained for another reason: {reason or 'none given'}")
            wish = None
    if wish is not None and wish != drained:
        result["changed"] = True
        result["diff"].append(difference(f"node {spec['name']}", {"drained": drained}, {"drained": wish}))
        if not module.check_mode:
            drain = path_of(ref) + "/drain"
            if wish:
                done = api.call("PUT", drain, {"reason": module.params["reason"] or ""}, repeat=True)
                result["warnings"] += done.get("warnings") or []
            else:
                api.call("DELETE", drain, repeat=True)
            node = find(api, ref)
    if wish and node:
        close_within = module.params["sessions_timeout"] if module.params["close_sessions"] else 0
        if module.check_mode and (close_within or not drained):
            result["warnings"] += drain_warnings(api, ref, close_within)
        follow_sessions(module, api, path_of(ref) + "/drain", result)
    return {**result, "node": node}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "name": {"type": "str", "required": True},
            "services": {"type": "list", "elements": "str"},
            "labels": {"type": "dict"},
            "addresses": {"type": "list", "elements": "str"},
            "drained": {"type": "bool"},
            "reason": {"type": "str"},
            "if_reason": {"type": "str"},
            "healthy_for": {"type": "int"},
            "healthy_timeout": {"type": "int", "default": 120},
            "wait_sessions": {"type": "bool", "default": False},
            "close_sessions": {"type": "bool", "default": False},
            "wait_removed": {"type": "bool", "default": False},
            "sessions_timeout": {"type": "int", "default": 30},
            "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
            **CONNECTION_OPTIONS,
        },
        supports_check_mode=True,
    )
    run(module, work, without_server={"changed": True, "node": {}})


if __name__ == "__main__":
    main()
