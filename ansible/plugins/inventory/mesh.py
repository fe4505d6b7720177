# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Inventory plugin that lists mesh nodes."""

from __future__ import annotations

DOCUMENTATION = r"""
name: mesh
short_description: Build an inventory from the nodes in a meshd service mesh
version_added: "1.0.0"
author: The meshd authors (@meshd)
description:
  - Adds each node that has joined the mesh as a host, with C(ansible_host) set to the node's address.
  - Groups hosts by service (C(service_web)), namespace (C(namespace_batch)), label (C(label_rack_r1)) and
    state (C(state_connected)). Characters that are not valid in group names are replaced with C(_).
  - Sets the host variables C(mesh_node_name), C(mesh_state), C(mesh_labels), C(mesh_agent_version), C(mesh_drained),
    C(mesh_instances) (the instances on the node) and C(mesh_allowed_services) (the services it is allowed to run).
  - Fails instead of returning an empty inventory if the servers are unreachable or the token cannot read nodes.
  - Fails instead of returning every node if an option is misspelled or a label is empty.
extends_documentation_fragment:
  - meshd.mesh.connection
  - ansible.builtin.constructed
  - ansible.builtin.inventory_cache
options:
  plugin:
    description: The name of this plugin. Must be C(meshd.mesh.mesh).
    type: str
    required: true
    choices: [meshd.mesh.mesh]
  labels:
    description: Include only nodes that have all of these labels, specified as C(name=value) or C(name).
    type: list
    elements: str
    default: []
  states:
    description: Include only nodes in these states.
    type: list
    elements: str
    choices: [connected, stale, left, unknown]
    default: [connected, stale]
"""

EXAMPLES = r"""
# prod.mesh.yml
plugin: meshd.mesh.mesh
addr: [10.0.0.11, 10.0.0.12, 10.0.0.13]
ca_cert: /etc/ansible/mesh-roots.pem
token_file: /etc/ansible/mesh.token
keyed_groups:
  - key: mesh_labels.rack
    prefix: rack
compose:
  ansible_user: "'admin'"
"""

import difflib
import hashlib
from typing import Any

from ansible import constants
from ansible.errors import AnsibleError, AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin, Cacheable, Constructable

from ansible_collections.meshd.mesh.plugins.module_utils.api import MeshError, check_labels, connect

OPTIONS = ("addr", "token", "token_file", "ca_cert", "timeout")


class InventoryModule(BaseInventoryPlugin, Constructable, Cacheable):  # type: ignore[misc]
    """Reads nodes and instances from the servers."""

    NAME = "meshd.mesh.mesh"

    def verify_file(self, path: str) -> bool:
        """Tell whether a file may be for this plugin: its name ends in mesh.yml or mesh.yaml."""
        return bool(super().verify_file(path)) and path.endswith(("mesh.yml", "mesh.yaml"))

    def parse(self, inventory: Any, loader: Any, path: str, cache: bool = True) -> None:
        """Fill the inventory."""
        super().parse(inventory, loader, path, cache)
        try:
            self.check_options(self._read_config_data(path))
            found = self.load(path, cache)
        except (MeshError, AnsibleError) as err:
            # Otherwise, Ansible only warns, and goes on with an inventory without these hosts.
            constants.INVENTORY_ANY_UNPARSED_IS_FAILED = True
            raise AnsibleParserError(f"meshd.mesh.mesh: {err}") from err
        instances: dict[str, list[dict[str, Any]]] = {}
        for instance in found["instances"]:
            namespace, service, node, name = instance["ref"]["parts"]
            instances.setdefault(node, []).append({"service": service, "namespace": namespace, "id": name})
        for node in found["nodes"]:
            if node["status"]["state"] in self.get_option("states"):
                self.add(node, instances.get(node["name"], []))

    def check_options(self, given: dict[str, Any]) -> None:
        """Reject mistakes that would select other hosts than intended. Ansible ignores unknown options."""
        known = list(constants.config.get_configuration_definitions("inventory", self._load_name))
        for name in given:
            if name not in known:
                for near in difflib.get_close_matches(str(name), known, n=1, cutoff=0.75):
                    raise MeshError("invalid", f"unknown option {name}: did you mean {near}?")
                self.display.warning(f"meshd.mesh.mesh: ignoring unknown option {name}")
        if "labels" in given and given["labels"] in (None, ""):
            raise MeshError("invalid", "labels is empty: to include every node, remove it or set it to []")
        check_labels(self.get_option("labels"))

    def load(self, path: str, cache: bool) -> dict[str, Any]:
        """Return the nodes and instances, from the cache or the servers."""
        # The cached nodes are already filtered, so they are valid only for the same servers and labels.
        query = repr([self.get_option("addr"), self.get_option("labels")])
        key = self.get_cache_key(path) + hashlib.sha256(query.encode()).hexdigest()[:8]
        found: dict[str, Any] | None = self._cache.get(key) if cache and self.get_option("cache") else None
        if found is None:
            api = connect({name: self.get_option(name) for name in OPTIONS})
            found = {
                "nodes": api.get_all("/v1/nodes", label=self.get_option("labels")),
                "instances": api.get_all("/v1/instances"),
            }
            if self.get_option("cache"):
                self._cache[key] = found
        return found

    def add(self, node: dict[str, Any], instances: list[dict[str, Any]]) -> None:
        """Add a node and its groups."""
        host, spec, status = node["name"], node["spec"], node["status"]
        labels = spec.get("labels") or {}
        # Host variables override group variables, so only the node's name may share a name with a role's variable.
        variables = {
            "mesh_node_name": host,
            "mesh_state": status["state"],
            "mesh_labels": labels,
            "mesh_agent_version": status.get("version", ""),
            "mesh_drained": bool(status.get("drain")),
            "mesh_instances": instances,
            "mesh_allowed_services": spec.get("services") or [],
        }
        address = status.get("address", "").rpartition(":")[0].strip("[]")
        if address:
            variables["ansible_host"] = address
        self.inventory.add_host(host)
        for name, value in variables.items():
            self.inventory.set_variable(host, name, value)
        groups = [f"state_{status['state']}"]
        groups += [f"service_{one['service']}" for one in instances]
        groups += [f"namespace_{one['namespace']}" for one in instances]
        groups += [f"label_{name}_{value}" if value else f"label_{name}" for name, value in labels.items()]
        for group in groups:
            self.inventory.add_child(self.inventory.add_group(self._sanitize_group_name(group)), host)
        strict = self.get_option("strict")
        self._set_composite_vars(self.get_option("compose"), variables, host, strict=strict)
        self._add_host_to_composed_groups(self.get_option("groups"), variables, host, strict=strict)
        self._add_host_to_keyed_groups(self.get_option("keyed_groups"), variables, host, strict=strict)
