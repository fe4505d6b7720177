#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Allow and deny calls between services."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_intention
short_description: Allow and deny calls between services of a meshd service mesh
description:
  - Creates, changes and deletes an intention, which says who may call a service.
  - An intention that exists is replaced completely. If it is already as it should be, nothing is written.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: The servers say what would change.
    support: full
  diff_mode:
    description: Shows the intention before and after.
    support: full
options:
  source:
    description:
      - The service that calls, as C(web), C(ns/web), C(ns/*), C(*), C(label:NAME), or the SPIFFE ID of a service
        in another mesh.
    type: str
    required: true
  destination:
    description: The service that is called, as C(api), C(ns/api), C(ns/*) or C(*).
    type: str
    required: true
  action:
    description:
      - Whether all calls are allowed or denied. It is required without I(rules).
    type: str
    choices: [allow, deny]
  rules:
    description:
      - Rules for HTTP requests, of which the first that matches decides. Everything else is denied.
      - Each has an C(action), and can have C(methods), one of C(path), C(path_prefix) and C(path_regex), C(headers),
        C(upgrades) and C(jwt).
    type: list
    elements: dict
  ports:
    description: The names of the ports that may be called. By default, all.
    type: list
    elements: str
  reason:
    description: A text for others to read, such as the number of a ticket.
    type: str
  expires:
    description: The intention has no effect after this time, such as C(2030-01-31T18:00:00Z).
    type: str
  jwt:
    description: The end user's token that every request needs, with C(provider), C(audiences) and maybe C(claims).
    type: dict
  mode:
    description: With C(observe), the intention decides nothing, and what it would change is counted.
    type: str
    choices: [enforce, observe]
  observe:
    description:
      - A change that is only observed while the rest stays in force.
      - It has C(action) or C(rules), and can have C(ports) and C(jwt).
    type: dict
  state:
    description: Whether the intention should exist.
    type: str
    choices: [present, absent]
    default: present
"""

EXAMPLES = r"""
- name: Let web call api
  meshd.mesh.mesh_intention:
    source: web
    destination: api
    action: allow

- name: Let web read only
  meshd.mesh.mesh_intention:
    source: web
    destination: api
    rules:
      - action: allow
        methods: [GET, HEAD]
        path_prefix: /v1/
    reason: OPS-77

- name: Take the permission back
  meshd.mesh.mesh_intention:
    source: web
    destination: api
    state: absent
"""

RETURN = r"""
changes:
  description: What was done to the intention, or would be done in check mode.
  returned: success
  type: list
  elements: dict
  sample: [{"kind": "intention", "name": "web → api", "change": "created"}]
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule, _load_params

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    apply,
    delete,
    ref_of,
    run,
    without_empty,
)

FIELDS = ("source", "destination", "action", "rules", "ports", "reason", "expires", "jwt", "mode", "observe")


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write or delete the intention."""
    spec = without_empty({name: module.params[name] for name in FIELDS})
    if spec.get("mode") == "enforce":
        del spec["mode"]  # as meshctl intention enforce leaves it, and as older servers know it
    if module.params["state"] == "absent":
        return delete(module, api, [ref_of("intention", spec)])
    written = _load_params()  # in module.params, null looks like an option that was left out
    for name in ("jwt", "ports", "expires"):
        if name in written and written[name] is None:
            problem = f"{name} is null, which would limit nothing: write a value, or use omit"
            if name == "jwt":
                raise MeshError("invalid", problem)
            module.warn(problem)
    return apply(module, api, [{"kind": "intention", "spec": spec}])


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "source": {"type": "str", "required": True},
            "destination": {"type": "str", "required": True},
            "action": {"type": "str", "choices": ["allow", "deny"]},
            "rules": {"type": "list", "elements": "dict"},
            "ports": {"type": "list", "elements": "str"},
            "reason": {"type": "str"},
            "expires": {"type": "str"},
            "jwt": {"type": "dict"},
            "mode": {"type": "str", "choices": ["enforce", "observe"]},
            "observe": {"type": "dict"},
            "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
            **CONNECTION_OPTIONS,
        },
        mutually_exclusive=[("action", "rules")],
        required_if=[("state", "present", ("action", "rules"), True)],
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
