#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Create, update and delete mesh resources."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_resource
short_description: Manage resources in a meshd service mesh
description:
  - Creates, updates or deletes any kind of resource that a manifest supports, such as namespaces, nodes, services,
    intentions, service policies, routes, rollouts, adoptions, access policies, roles and join rules.
  - Changes are atomic, so either all resources are written or none are.
  - Resources that already match are left unchanged.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Performs a dry run on the servers and reports what would change.
    support: full
  diff_mode:
    description: Shows the changes to each resource.
    support: full
options:
  resources:
    description:
      - The resources, each with its C(kind) and its fields, as in a manifest.
      - With I(state=absent), only the fields that identify each resource are required.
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
      - The name of a set to add the resources to.
    type: str
  prune:
    description:
      - Whether to delete resources that belong to I(set) but are no longer listed in I(resources).
    type: bool
    default: false
  refuse_connected:
    description:
      - With I(prune=true), whether to fail without changing anything if a node to be pruned has a connected host.
      - Set this to C(false) to lock such hosts out.
    type: bool
    default: true
"""

EXAMPLES = r"""
- name: Set up the shop namespace
  meshd.mesh.mesh_resource:
    resources:
      - kind: namespace
        name: shop
      - kind: service
        namespace: shop
        name: cart
        ports:
          - {name: http, protocol: http}

- name: Apply a manifest and delete resources that were removed from it
  meshd.mesh.mesh_resource:
    resources: "{{ lookup('ansible.builtin.file', 'shop.yaml') | from_yaml_all | list }}"
    set: shop
    prune: true

- name: Remove a node
  meshd.mesh.mesh_resource:
    state: absent
    resources:
      - {kind: node, name: vm-017}
"""

RETURN = r"""
changes:
  description: The changes made to each resource or, in check mode, the changes that would be made.
  returned: success
  type: list
  elements: dict
  contains:
    kind:
      description: The kind of the resource.
      type: str
    name:
      description: The display name of the resource.
      type: str
    change:
      description: One of C(created), C(updated), C(unchanged) or C(deleted).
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
    check_namespace,
    delete,
    ref_of,
    run,
)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write or delete the resources."""
    resources = [as_resource(item) for item in module.params["resources"]]
    for one in resources:
        check_namespace(one["kind"], one["spec"])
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
            "refuse_connected": {"type": "bool", "default": True},
            **CONNECTION_OPTIONS,
        },
        required_if=[("prune", True, ("set",))],
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
