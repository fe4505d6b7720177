#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Read resources and status from the servers."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_info
short_description: Get information about a meshd service mesh
description:
  - Lists resources and their current status, or returns information about the servers.
  - The module fails if the token lacks read permission, so an empty list means that nothing matched.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment:
  - meshd.mesh.connection
  - meshd.mesh.kinds
attributes:
  check_mode:
    description: This module makes no changes.
    support: full
options:
  kind:
    description:
      - The kind of information to return.
      - C(members) lists the servers, C(roots) returns the root certificates by trust domain, and C(whoami) describes
        the token in use.
    type: str
    required: true
  namespace:
    description: Limits services, instances, service policies and routes to this namespace. Intentions are filtered by
      their destination's namespace.
    type: str
  prefix:
    description:
      - Limits the results to names with this prefix. Instances are filtered by service name, and intentions by
        destination.
    type: str
  labels:
    description: Limits the results to nodes that have all of these labels, specified as C(name=value) or C(name).
    type: list
    elements: str
"""

EXAMPLES = r"""
- name: Find the hosts in rack 1
  meshd.mesh.mesh_info:
    kind: nodes
    labels: [rack=r1]
  register: nodes

- name: Fail if any of them is not connected
  ansible.builtin.assert:
    that: nodes.found | rejectattr('status.state', 'equalto', 'connected') | list | length == 0
"""

RETURN = r"""
found:
  description:
    - The resources, each with its C(name), C(spec) and C(status). Tokens and members have their own fields.
    - For C(roots), C(status) and C(whoami), this is a list with one element.
  returned: success
  type: list
  elements: dict
  sample: [{"kind": "node", "name": "vm-a", "spec": {"services": ["web"]}, "status": {"state": "connected"}}]
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError, check_labels
from ansible_collections.meshd.mesh.plugins.module_utils.kinds import COLLECTIONS
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    is_null,
    predicted_spec,
    run,
)


def list_resources(module: AnsibleModule, api: Client) -> list[dict[str, Any]]:
    """List a collection. In check mode, a namespace that an earlier task would create is empty."""
    namespace = module.params["namespace"] or ""
    try:
        return api.get_all(
            "/v1/" + module.params["kind"],
            namespace=namespace,
            prefix=module.params["prefix"] or "",
            label=module.params["labels"] or [],
        )
    except MeshError as err:
        if err.code == "not_found" and predicted_spec(module, api, {"kind": "namespace", "parts": [namespace]}):
            return []
        raise


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Read what was asked for."""
    kind = module.params["kind"]
    # Later tasks often act on every result, so a filter must never be dropped silently.
    for name in ("namespace", "prefix", "labels"):
        if module.params[name] and kind not in COLLECTIONS:
            raise MeshError("invalid", f"{kind} cannot be filtered by {name}: remove the option, and filter the result")
        if module.params[name] in ("", []) or is_null(name):
            raise MeshError("invalid", f"{name} is empty, so it would not filter the results: set a value or use omit")
    check_labels(module.params["labels"] or [])
    if kind in COLLECTIONS:
        found = list_resources(module, api)
    else:
        answer = api.call("GET", "/v1/ca/roots" if kind == "roots" else "/v1/" + kind)
        found = answer[kind] if kind in ("tokens", "members") else [answer]
    return {"changed": False, "found": found}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "kind": {
                "type": "str",
                "required": True,
                "choices": [*COLLECTIONS, "tokens", "members", "roots", "status", "whoami"],
            },
            "namespace": {"type": "str"},
            "prefix": {"type": "str"},
            "labels": {"type": "list", "elements": "str"},
            **CONNECTION_OPTIONS,
        },
        supports_check_mode=True,
    )
    run(module, work, without_server={"changed": False, "found": []})


if __name__ == "__main__":
    main()
