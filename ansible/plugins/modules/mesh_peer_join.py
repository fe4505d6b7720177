#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Redeem a peering token."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_peer_join
short_description: Peer a meshd service mesh with the mesh that issued a token
description:
  - Establishes a peering with a token from M(meshd.mesh.mesh_peer_token) or C(meshctl peers token).
  - Creates the peer if necessary. To configure or remove it, use M(meshd.mesh.mesh_resource).
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Reports whether the meshes are peered. It doesn't check the token or contact the other mesh.
    support: partial
options:
  peer:
    description: The name that this mesh uses for the other mesh.
    type: str
    required: true
  peering_token:
    description: The token that the other mesh issued. It can be empty if the meshes are already peered.
    type: str
    required: true
"""

EXAMPLES = r"""
- name: Peer with dc1
  meshd.mesh.mesh_peer_join:
    peer: dc1
    peering_token: "{{ invitation.token }}"
"""

RETURN = r"""#"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import LONG_TIMEOUT, Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    is_peered,
    path_of,
    ref_of,
    run,
)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Redeem the token, if there is one."""
    peer, token = module.params["peer"], module.params["peering_token"]
    ref = ref_of("peer", {"name": peer})
    peered = is_peered(api, ref)
    if module.check_mode or peered and not token:
        return {"changed": not peered}
    if not token:
        raise MeshError(
            "invalid",
            f"peering_token is empty, but this mesh is not peered with {peer}",
            todo="if the other mesh still lists this one as a peer, remove that peer and rerun the playbook",
        )
    # The servers accept the token of the current peering again, and reject any other.
    status = api.call("POST", path_of(ref) + "/join", {"token": token}, timeout=LONG_TIMEOUT, repeat=True)
    return {"changed": not peered, "warnings": [status["warning"]] if status.get("warning") else []}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "peer": {"type": "str", "required": True},
            "peering_token": {"type": "str", "required": True, "no_log": True},
            **CONNECTION_OPTIONS,
        },
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
