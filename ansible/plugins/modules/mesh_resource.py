#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Create, change and delete resources of a mesh."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_resource
short_description: Manage resources of a meshd service mesh
description:
  - Creates, changes and deletes resources of all kinds that a manifest can have, such as namespaces, nodes, services,
    intentions, service policies, routes, rollouts, policies, roles and join rules.
  - All of the resources are written, or none.
  - Resources that are already as they should be are not written.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: The servers say what would change.
    support: full
  diff_mode:
    description: Shows each resource before and after.
    support: full
options:
  resources:
    description:
      - The resources, each with its C(kind) and its fields, as in a manifest.
      - With I(state=absent), the fields that name them are enough.
    type: list
    elements: dict
    required: true
  state:
    description: Whether the resources should exist.
    type: str
    choices: [present, absent]
    default: present
  set:
    description:
      - Records that the resources belong to the set with this name.
    type: str
  prune:
    description:
      - Deletes resources that belong to I(set), and are no longer in I(resources).
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Set up the namespace of the shop
  meshd.mesh.mesh_resource:
    resources:
      - kind: namespace
        name: shop
      - kind: service
        namespace: shop
        name: cart
        ports:
          - {name: http, protocol: http}

- name: Make the mesh as the file says, and delete what is no longer there
  meshd.mesh.mesh_resource:
    resources: "{{ lookup('ansible.builtin.file', 'shop.yaml') | from_yaml_all | list }}"
    set: shop
    prune: true

- name: Forget a host
  meshd.mesh.mesh_resource:
    state: absent
    resources:
      - {kind: node, name: vm-017}
"""

RETURN = r"""
changes:
  description: What was done to each resource, or would be done in check mode.
  returned: success
  type: list
  elements: dict
  contains:
    kind:
      description: The kind of the resource.
      type: str
    name:
      description: What people call it.
      type: str
    change:
      description: C(created), C(updated), C(unchanged) or C(deleted).
      type: str
    before:
      description: The resource before the change.
      type: dict
    after:
      description: The resource after the change.
      type: dict
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    apply,
    as_resource,
    delete,
    ref_of,
    run,
)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write or delete the resources."""
    resources = [as_resource(item) for item in module.params["resources"]]
    if module.params["state"] == "absent":
        return delete(module, api, [ref_of(one["kind"], one["spec"]) for one in resources])
    return apply(module, api, resources, module.params["set"] or "", module.params["prune"])


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "resources": {"type": "list", "elements": "dict", "required": True},
            "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
            "set": {"type": "str"},
            "prune": {"type": "bool", "default": False},
            **CONNECTION_OPTIONS,
        },
        required_if=[("prune", True, ("set",))],
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
