#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Create a peering token."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_peer_token
short_description: Create a token that peers another meshd service mesh with this one
description:
  - Creates a single-use peering token for M(meshd.mesh.mesh_peer_join), unless the meshes are already peered.
  - A new token invalidates the previous one. Set C(no_log) on the task, because the result contains the token.
  - Creates the peer if necessary. To configure or remove it, use M(meshd.mesh.mesh_resource).
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Reports whether a token is needed, without validating the request. The returned token is empty.
    support: partial
options:
  peer:
    description: The name that this mesh uses for the other mesh.
    type: str
    required: true
  ttl:
    description: How long the token is valid, up to C(7d). Defaults to C(1h).
    type: str
"""

EXAMPLES = r"""
- name: Invite dc2
  meshd.mesh.mesh_peer_token:
    peer: dc2
  register: invitation
  no_log: true
"""

RETURN = r"""
token:
  description: The peering token, or an empty string if none was created. Treat it as a secret.
  returned: success
  type: str
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    is_peered,
    path_of,
    ref_of,
    run,
    without_empty,
)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Create the token if the meshes need one."""
    ref = ref_of("peer", {"name": module.params["peer"]})
    needed = not is_peered(api, ref)
    if module.check_mode or not needed:
        return {"changed": needed, "token": ""}
    # Retrying is safe: a new token replaces the one whose response was lost.
    made = api.call("POST", path_of(ref) + "/token", without_empty({"ttl": module.params["ttl"]}), repeat=True)
    return {"changed": True, "token": made["token"], "warnings": made.get("warnings") or []}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={"peer": {"type": "str", "required": True}, "ttl": {"type": "str"}, **CONNECTION_OPTIONS},
        supports_check_mode=True,
    )
    run(module, work, without_server={"changed": True, "token": ""})


if __name__ == "__main__":
    main()
