#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Allow and deny calls between services."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_intention
short_description: Allow and deny calls between services in a meshd service mesh
description:
  - Creates, updates or deletes an intention, which controls whether one service can call another.
  - An existing intention is replaced in full. If it already matches, no change is made.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Performs a dry run on the servers and reports what would change.
    support: full
  diff_mode:
    description: Shows the changes to the intention.
    support: full
options:
  source:
    description:
      - The calling service, as C(web), C(ns/web), C(ns/*), C(*), C(label:NAME), or the SPIFFE ID of a service
        in another mesh.
    type: str
    required: true
  destination:
    description: The destination service, as C(api), C(ns/api), C(ns/*) or C(*).
    type: str
    required: true
  action:
    description:
      - Whether to allow or deny all calls. Required unless I(rules) is set.
    type: str
    choices: [allow, deny]
  rules:
    description:
      - HTTP rules. The first matching rule applies, and requests that match no rule are denied.
      - Each rule requires an C(action). It can also set C(methods), C(headers), C(upgrades), C(jwt), and one of
        C(path), C(path_prefix) or C(path_regex).
    type: list
    elements: dict
  ports:
    description: The names of the destination ports that the source can call. Defaults to all ports.
    type: list
    elements: str
  reason:
    description: A free-form note, such as a ticket number.
    type: str
  expires:
    description: The time at which the intention expires, such as C(2030-01-31T18:00:00Z).
    type: str
  jwt:
    description: Requires an end-user JWT on every request. Set C(provider), C(audiences) and, optionally, C(claims).
    type: dict
  mode:
    description: In C(observe) mode, the intention is not enforced, but the calls it would affect are counted.
    type: str
    choices: [enforce, observe]
  observe:
    description:
      - A proposed change to evaluate in observe mode while the current intention stays in effect.
      - Requires C(action) or C(rules), and can also set C(ports) and C(jwt).
    type: dict
  temporary:
    description:
      - Temporary access that overrides the intention, in order of expiry. The first entry that has not expired applies.
        After the last one, the intention's own settings apply again.
      - Each entry requires C(expires), and C(action) or C(rules). It can also set C(ports), C(jwt) and C(reason).
    type: list
    elements: dict
  state:
    description: Whether the intention should exist.
    type: str
    choices: [present, absent]
    default: present
"""

EXAMPLES = r"""
- name: Allow web to call api
  meshd.mesh.mesh_intention:
    source: web
    destination: api
    action: allow

- name: Give web read-only access to api
  meshd.mesh.mesh_intention:
    source: web
    destination: api
    rules:
      - action: allow
        methods: [GET, HEAD]
        path_prefix: /v1/
    reason: OPS-77

- name: Remove the intention
  meshd.mesh.mesh_intention:
    source: web
    destination: api
    state: absent
"""

RETURN = r"""
changes:
  description: The changes made to the intention or, in check mode, the changes that would be made.
  returned: success
  type: list
  elements: dict
  sample: [{"kind": "intention", "name": "web → api", "change": "created"}]
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    apply,
    delete,
    is_null,
    ref_of,
    run,
    without_empty,
)

FIELDS = (
    "source",
    "destination",
    "action",
    "rules",
    "ports",
    "reason",
    "expires",
    "jwt",
    "mode",
    "observe",
    "temporary",
)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write or delete the intention."""
    spec = without_empty({name: module.params[name] for name in FIELDS})
    if spec.get("mode") == "enforce":
        del spec["mode"]  # as meshctl intention enforce leaves it
    if module.params["state"] == "absent":
        return delete(module, api, [ref_of("intention", spec)])
    for name in ("jwt", "ports", "expires", "mode"):
        if is_null(name) or module.params[name] in ("", []):
            value = "null" if is_null(name) else "empty"
            raise MeshError("invalid", f"{name} is {value}, which could allow more calls: set a value or use omit")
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
            "temporary": {"type": "list", "elements": "dict"},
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
