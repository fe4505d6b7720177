#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Manage a service's catalog record."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_service
short_description: Manage services in a meshd service mesh
description:
  - Creates, updates or deletes a service's catalog record, which defines its ports and their protocols.
  - A service that only its instances created follows their ports, and is removed after the last one. This module
    declares the service, so that its record stays as written. Use it to create a service in advance, to set its owner,
    or to change a port from HTTP to TCP.
  - You can change ports and protocols before or after the hosts do.
  - To run a service on a host, use the C(mesh_services) variable of the C(meshd.mesh.agent) role.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Performs a dry run on the servers and reports what would change.
    support: full
  diff_mode:
    description: Shows the changes to the service.
    support: full
options:
  name:
    description: The name of the service, as C(api) or C(shop/api).
    type: str
    required: true
  namespace:
    description: The service's namespace, which must already exist. Defaults to the one in I(name), or to C(default).
    type: str
  ports:
    description:
      - The ports, each with a C(name) and a C(protocol). If there is more than one, one must set C(default=true).
      - If omitted, an existing service keeps its ports.
    type: list
    elements: dict
  owner:
    description: The team or person to contact about the service. If omitted, the current owner is kept.
    type: str
  state:
    description:
      - Whether the service should be declared. If C(absent), a service that still has instances is removed after the
        last one.
    type: str
    choices: [present, absent]
    default: present
"""

EXAMPLES = r"""
- name: Set the owner and ports of the api service
  meshd.mesh.mesh_service:
    name: api
    owner: team-payments
    ports:
      - {name: http, protocol: http, default: true}
      - {name: admin, protocol: tcp}
"""

RETURN = r"""
changes:
  description: The changes made to the service or, in check mode, the changes that would be made.
  returned: success
  type: list
  elements: dict
  sample: [{"kind": "service", "name": "api", "change": "updated"}]
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.patterns import with_namespace
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    apply,
    check_namespace,
    delete,
    find,
    is_null,
    predicted_spec,
    ref_of,
    run,
    without_empty,
)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write or delete the service."""
    spec = without_empty({name: module.params[name] for name in ("name", "namespace", "ports", "owner")})
    check_namespace("service", {**spec, "namespace": None} if is_null("namespace") else spec)
    spec = {"namespace": "default", **with_namespace(spec)}
    if "/" in spec["name"]:
        raise MeshError("invalid", f"invalid name {spec['name']}: use NAMESPACE/NAME, or set namespace, but not both")
    ref = ref_of("service", spec)
    service = find(api, ref)
    if module.params["state"] == "absent":
        status = service.get("status") or {}
        if status.get("implicit") and status.get("instances"):
            module.warn(f"service {spec['name']} is not declared, but still runs: it is removed once it stops")
            return delete(module, api, [])
        return delete(module, api, [ref])
    current = predicted_spec(module, api, ref) or service.get("spec", {})
    if not current and "ports" not in spec:
        module.warn(f"service {spec['name']} does not exist yet, so it is created without ports: check its name")
    if service.get("status", {}).get("implicit") and "ports" not in spec:
        module.warn(f"this declares service {service['name']} with its current ports: to change them later, set ports")
    return apply(module, api, [{"kind": "service", "spec": {**current, **spec}}])


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "name": {"type": "str", "required": True},
            "namespace": {"type": "str"},
            "ports": {"type": "list", "elements": "dict"},
            "owner": {"type": "str"},
            "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
            **CONNECTION_OPTIONS,
        },
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
