# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Normalize the mesh_services variable."""

from __future__ import annotations

DOCUMENTATION = r"""
name: definitions
short_description: Convert a host's service definitions to a list
version_added: "1.0.0"
author: The meshd authors (@meshd)
description:
  - Returns the service definitions in C(mesh_services) as a list in which every entry has a C(name).
options:
  _input:
    description: A list of service definitions, or a dictionary of definitions keyed by service name.
    type: raw
    required: true
"""

EXAMPLES = r"""
# [{"name": "web", "port": 8080}]
list: "{{ {'web': {'port': 8080}} | meshd.mesh.definitions }}"
"""

RETURN = r"""
_value:
  description: The service definitions.
  type: list
  elements: dict
"""

from collections.abc import Mapping
from typing import Any, Callable

from ansible.errors import AnsibleFilterError

from ansible_collections.meshd.mesh.plugins.module_utils.patterns import with_namespace


def definitions(services: Any) -> list[dict[str, Any]]:
    """Return a list of definitions with names."""
    if isinstance(services, Mapping):
        for name, fields in services.items():
            if not isinstance(fields, (Mapping, type(None))):
                raise AnsibleFilterError(
                    f"invalid entry {name}: {fields!r} in mesh_services: expected fields such as {{port: 8080}}"
                )
        services = [{"name": name, **(fields or {})} for name, fields in services.items()]
    if not isinstance(services, (list, tuple)):
        raise AnsibleFilterError(
            f"invalid mesh_services {services!r}: expected a list of service definitions, or [] for none"
        )
    for service in services:
        if not isinstance(service, Mapping) or not service.get("name"):
            raise AnsibleFilterError(f"invalid entry {service!r} in mesh_services: each service needs a name")
    return [with_namespace(service) for service in services]


class FilterModule:
    """The filters of this file."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by their names."""
        return {"definitions": definitions}
