# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Find the services that depend on a set of nodes."""

from __future__ import annotations

DOCUMENTATION = r"""
name: lost_services
short_description: Find the services that would have no healthy instance without some nodes
version_added: "1.0.0"
author: The meshd authors (@meshd)
description:
  - Returns the services whose healthy instances are all on the given nodes. For internal use by the roles.
positional: nodes
options:
  _input:
    description: All instances, as C(meshd.mesh.mesh_info) returns them.
    type: list
    elements: dict
    required: true
  nodes:
    description: The names of the nodes.
    type: list
    elements: str
    required: true
"""

EXAMPLES = r"""
# ["api"]
lost: "{{ instances.found | meshd.mesh.lost_services(['vm-1', 'vm-2']) }}"
"""

RETURN = r"""
_value:
  description: The sorted names of the services.
  type: list
  elements: str
"""

from typing import Any, Callable

# A Nomad client registers itself under this prefix, and stays registered after it is drained.
NOMAD_CLIENT_ID = "_nomad-client-"


def is_serving(status: dict[str, Any]) -> bool:
    """Report whether nothing is known to keep an instance from serving."""
    return status["health"] in ("passing", "warning") and not any(status.get(key) for key in ("drain", "stale", "down"))


def lost_services(instances: list[dict[str, Any]], nodes: list[str]) -> list[str]:
    """Return the services whose serving instances are all on the nodes."""
    hosts: dict[str, set[str]] = {}
    for instance in instances:
        namespace, service, node, instance_id = instance["ref"]["parts"]
        if is_serving(instance["status"]) and not instance_id.startswith(NOMAD_CLIENT_ID):
            hosts.setdefault(f"{namespace}/{service}".removeprefix("default/"), set()).add(node)
    return sorted(service for service in hosts if hosts[service].issubset(nodes))


class FilterModule:
    """The filters of this file."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by their names."""
        return {"lost_services": lost_services}
