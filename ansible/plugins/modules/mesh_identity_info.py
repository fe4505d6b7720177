#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Report which mesh a host has joined."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_identity_info
short_description: Report which meshd service mesh a host has joined
description:
  - Reads the agent's identity from disk, so no running agent or server is required. The private key is never returned.
  - The C(meshd.mesh.agent) role uses this module.
version_added: "1.0.0"
author: The meshd authors (@meshd)
attributes:
  check_mode:
    description: This module makes no changes.
    support: full
options:
  data_dir:
    description: The agent's data directory. Defaults to C(data_dir) in C(agent.hcl), or C(/var/lib/meshd/agent).
    type: path
"""

EXAMPLES = r"""
- name: Check whether the host has joined a mesh
  meshd.mesh.mesh_identity_info:
  register: identity
"""

RETURN = r"""
exists:
  description: Whether the host has joined a mesh.
  returned: success
  type: bool
node:
  description: The node name that the host joined with. Empty if it has not joined or its identity file is corrupt.
  returned: success
  type: str
connected:
  description: Whether the agent is running and connected to a server.
  returned: success
  type: bool
displaced:
  description: Whether the agent is running and the servers reject it because another machine has its node name.
  returned: success
  type: bool
socket:
  description: The path of the agent's socket.
  returned: success
  type: str
runs_nomad_jobs:
  description: Whether the agent is running and has instances that belong to Nomad jobs.
  returned: success
  type: bool
trust_domain:
  description: The mesh's trust domain. Empty if the host has not joined a mesh or its identity file is corrupt.
  returned: success
  type: str
roots:
  description: The mesh's root certificates, as base64-encoded DER.
  returned: success
  type: list
  elements: str
"""

import http.client
import json
import os
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Connection
from ansible_collections.meshd.mesh.plugins.module_utils.hcl import read, scan

AGENT_TIMEOUT = 5


def describe(path: str) -> dict[str, Any]:
    """Return the public part of an identity file, which has a line with a checksum and then JSON."""
    try:
        with open(path, encoding="utf-8") as file:
            identity = json.loads(file.read().partition("\n")[2])
        domain = identity["trust_domain"]
        return {"exists": True, "node": identity["node"], "trust_domain": domain, "roots": identity["bundle"][domain]}
    except (FileNotFoundError, ValueError, KeyError):
        return {"exists": os.path.exists(path), "node": "", "trust_domain": "", "roots": []}


def ask_agent(socket: str) -> dict[str, bool]:
    """Return the state of the running agent."""
    connection = Connection("unix://" + socket, {}, AGENT_TIMEOUT)
    try:
        connection.request("GET", "/v1/agent/status")
        status = json.load(connection.getresponse())
    except (OSError, http.client.HTTPException, ValueError):
        status = {}  # the agent is not running
    finally:
        connection.close()
    server = status.get("server", {})
    return {
        "runs_nomad_jobs": any(one["name"] == "nomad" and one.get("instances") for one in status.get("sources") or []),
        "connected": bool(server.get("server")),
        "displaced": server.get("refused") in ("NODE_REPLACED", "NODE_CLONED"),
    }


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={"data_dir": {"type": "path"}},
        supports_check_mode=True,
    )
    try:
        settings = dict(scan(read("/etc/meshd/agent.hcl")))
        data_dir = module.params["data_dir"] or settings.get("data_dir") or "/var/lib/meshd/agent"
        found = describe(os.path.join(data_dir, "identity.json"))
    except OSError as err:
        module.fail_json(msg=f"cannot read the host's identity: {err}; run the task with become: true")
    socket = settings.get("socket") or "/run/meshd/agent.sock"
    agent = {name: found["exists"] and value for name, value in ask_agent(socket).items()}
    module.exit_json(changed=False, socket=socket, **found, **agent)


if __name__ == "__main__":
    main()
