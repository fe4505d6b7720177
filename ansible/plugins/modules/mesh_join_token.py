#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Create a join token."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_join_token
short_description: Create a join token for a meshd service mesh
description:
  - Creates a single-use token that allows one host to join the mesh, or a reusable token for a group of hosts.
  - The C(meshd.mesh.agent) role does this automatically. Use this module only if you provision hosts another way, such
    as with cloud-init.
  - Each run creates a new token. Set C(no_log) on the task, because the result contains the token.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Validates the options, but not the caller's permissions. No token is created or returned.
    support: partial
options:
  node:
    description: The name of the node that can use a single-use token. Required unless I(name_prefix) is set.
    type: str
  name_prefix:
    description:
      - Makes the token reusable by hosts whose node names start with this prefix, such as C(web-).
      - Requires I(max_uses), I(ttl) and I(services).
    type: str
  max_uses:
    description: How many hosts can join with a reusable token.
    type: int
  takeover:
    description:
      - Whether a recreated host can take over the name of a stale node that the same reusable token created. The old
        host's certificates are revoked.
    type: bool
    default: false
  forget_after:
    description:
      - Makes the nodes ephemeral. A node is forgotten after it has been stale for this long, such as C(30m), or as soon
        as its host shuts down.
    type: str
  services:
    description:
      - The services that the node is allowed to run, such as C(web), C(ns/web) or C(ns/*). An existing node keeps its
        current services, and the task fails if it is allowed to run others.
    type: list
    elements: str
    default: []
  ttl:
    description: How long the token is valid. The maximum is C(24h) for a single-use token, which defaults to C(10m),
      and C(90d) for a reusable token.
    type: str
  replace:
    description: Whether a new host can take over the name of a node that has already joined. Requires I(node).
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Create a join token
  meshd.mesh.mesh_join_token:
    node: vm-c
    services: [web]
  register: join
  no_log: true

- name: Create a token for an autoscaling group
  meshd.mesh.mesh_join_token:
    name_prefix: web-
    max_uses: 500
    ttl: 30d
    services: [web]
    forget_after: 30m
  register: join
  no_log: true
"""

RETURN = r"""
token:
  description: The join token. Treat it as a secret.
  returned: success, except in check mode
  type: str
accessor:
  description: The token's public identifier, for C(meshctl token join revoke).
  returned: success, except in check mode
  type: str
expires:
  description: When the token expires.
  returned: success, except in check mode
  type: str
"""

import re
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError
from ansible_collections.meshd.mesh.plugins.module_utils.resources import CONNECTION_OPTIONS, run

FIELDS = ("node", "name_prefix", "max_uses", "services", "ttl", "replace", "takeover", "forget_after")

LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
SERVICE_PATTERN = rf"({LABEL}/)?({LABEL}|\*)"
SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600, "d": 86400}
DURATION_PART = rf"([0-9]*\.?[0-9]+)({'|'.join(SECONDS)})"
MAX_USES = 100_000


def seconds(options: dict[str, Any], name: str) -> float:
    """Return the value of a duration option, which is 0 if it isn't set."""
    text = options[name] or "0"
    if not re.fullmatch(rf"0|({DURATION_PART})+", text):
        raise MeshError("invalid", f"invalid {name} {text!r}: expected a duration such as 30m")
    return sum(float(number) * SECONDS[unit] for number, unit in re.findall(DURATION_PART, text))


def predict(options: dict[str, Any]) -> None:
    """Raise an error for options that the servers would reject. The API has no dry run for join tokens."""
    prefix, ttl = options["name_prefix"] or "", seconds(options, "ttl")
    seconds(options, "forget_after")
    rules: list[tuple[Any, str]] = [
        (re.fullmatch(SERVICE_PATTERN, one), f"invalid service {one!r}: expected web, ns/web, ns/* or *")
        for one in options["services"]
    ]
    if options["node"] is not None:
        rules += [
            (re.fullmatch(LABEL, options["node"]), f"invalid node {options['node']!r}: use only a-z, 0-9 and -"),
            (ttl <= SECONDS["d"], "ttl is too long: the maximum for a single-use token is 24h"),
            (not options["takeover"], "takeover requires a reusable token: set name_prefix, or use replace"),
        ]
    else:
        rules += [
            (re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", prefix), f"invalid name_prefix {prefix!r}: use a-z, 0-9 and -"),
            (1 <= (options["max_uses"] or 0) <= MAX_USES, f"max_uses must be from 1 to {MAX_USES}"),
            (0 < ttl <= 90 * SECONDS["d"], "a reusable token needs a ttl of up to 90d"),
            (options["services"], "a reusable token needs services"),
            (not options["replace"], "replace is not allowed for a reusable token: use takeover"),
        ]
    for holds, problem in rules:
        if not holds:
            raise MeshError("invalid", problem)


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Create the token."""
    if module.check_mode:
        predict(module.params)
        return {"changed": True}
    body = {name: module.params[name] for name in FIELDS if module.params[name]}
    # Retrying is safe: a token whose response was lost can never be used.
    made = api.call("POST", "/v1/join-tokens", body, repeat=True)
    return {"changed": True, **made}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "node": {"type": "str"},
            "name_prefix": {"type": "str"},
            "max_uses": {"type": "int"},
            "services": {"type": "list", "elements": "str", "default": []},
            "ttl": {"type": "str"},
            "replace": {"type": "bool", "default": False},
            "takeover": {"type": "bool", "default": False},
            "forget_after": {"type": "str"},
            **CONNECTION_OPTIONS,
        },
        required_one_of=[("node", "name_prefix")],
        mutually_exclusive=[("node", "name_prefix"), ("node", "max_uses")],
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
