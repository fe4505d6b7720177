#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Manage API tokens."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_token
short_description: Manage API tokens in a meshd service mesh
description:
  - Creates, updates or deletes the tokens that users and applications use to access the API.
  - If you set I(secret), you supply the secret, for example from Ansible Vault, and changing it rotates the token. The
    task fails if you try to reuse a secret that was deleted or replaced.
  - If you omit I(secret), the token is looked up by its description. The servers generate the secret for a new token
    and return it only once, in the task's result. Set C(no_log) on the task.
version_added: "1.0.0"
author: The meshd authors (@meshd)
extends_documentation_fragment: meshd.mesh.connection
attributes:
  check_mode:
    description: Reports whether the token would change without modifying it.
    support: full
  diff_mode:
    description: Shows the changes to the token's permissions, but never its secret.
    support: full
options:
  description:
    description: A description that identifies the token. Must be unique.
    type: str
    required: true
  secret:
    description: The token's secret. Must be 32 to 256 random printable characters with no spaces.
    type: str
  policies:
    description: The access policies to attach to the token. If omitted, an existing token keeps its policies.
    type: list
    elements: str
  roles:
    description: The roles to attach to the token. If omitted, an existing token keeps its roles.
    type: list
    elements: str
  ttl:
    description:
      - How long a new token is valid, such as C(24h). An expired token is recreated.
      - A token cannot outlive its creator. If you omit this and the task's own token expires, the new token expires
        at the same time, and the task prints a warning. Under a pipeline's login, the task fails.
    type: str
  grace:
    description: How long the old secret remains valid after I(secret) changes, up to C(168h).
    type: str
  force:
    description: Whether to allow deleting or modifying the last token that has full permissions.
    type: bool
    default: false
  children:
    description:
      - What happens to the tokens that a deleted token created. Use C(delete) if its secret has leaked.
      - If you omit this and any of them is still valid, the task fails.
    type: str
    choices: [delete, keep]
  state:
    description: Whether the token should exist.
    type: str
    choices: [present, absent]
    default: present
"""

EXAMPLES = r"""
- name: Create a token for the deployment pipeline
  meshd.mesh.mesh_token:
    description: deploy-ci
    secret: "{{ vault_deploy_token }}"
    policies: [shop-deployer]

- name: Delete the token
  meshd.mesh.mesh_token:
    description: deploy-ci
    state: absent
"""

RETURN = r"""
accessor:
  description: The token's public identifier.
  returned: if the token exists
  type: str
secret:
  description: The secret that the servers generated for a new token.
  returned: if the token was created without I(secret)
  type: str
"""

from typing import Any
from urllib.parse import quote

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.api import Client, MeshError, clean
from ansible_collections.meshd.mesh.plugins.module_utils.resources import (
    CONNECTION_OPTIONS,
    as_predictions,
    difference,
    is_null,
    predicted_spec,
    run,
    without_empty,
)


def find(api: Client, description: str) -> dict[str, Any]:
    """Return the token with this description that has not expired, or nothing."""
    found = [
        token
        for token in api.call("GET", "/v1/tokens")["tokens"]
        if token.get("description") == description and not token.get("expired")
    ]
    if len(found) > 1:
        names = ", ".join(token["accessor"] for token in found)
        raise MeshError(
            "conflict",
            f"{len(found)} tokens have the description {description}: {names}",
            todo="delete the unused tokens",
        )
    return found[0] if found else {}


def shown(token: dict[str, Any]) -> dict[str, Any]:
    """Return what can be changed of a token."""
    return {
        "description": token.get("description", ""),
        "policies": sorted(token.get("policies") or []),
        "roles": sorted(token.get("roles") or []),
    }


def identify(module: AnsibleModule, api: Client, secret: str | None) -> tuple[dict[str, Any], bool]:
    """Return the token that the task refers to, if any, and whether it already has the secret."""
    description = module.params["description"]
    if not description:
        raise MeshError("invalid", "description is empty: it is required to identify the token")
    known = api.knows(secret) if secret else {}
    if known and known.get("description") == description:
        return known, True
    named = find(api, description)
    owner = known.get("description") or known.get("accessor")
    if known and named:
        raise MeshError(
            "conflict",
            f"the secret belongs to token {owner}, not to token {description}",
            todo="check the variable that provides the secret",
        )
    if known:
        module.warn(f"the secret belongs to token {owner}, so the task changes that token")
    return known or named, bool(known)


def check_grants(module: AnsibleModule, api: Client, wish: dict[str, Any]) -> None:
    """Look up the token's policies and roles, because the API has no dry run for tokens."""
    for kind, collection in ("policy", "policies"), ("role", "roles"):
        for name in wish[collection]:
            if predicted_spec(module, api, {"kind": kind, "parts": [name]}):
                continue
            try:
                api.call("GET", f"/v1/{collection}/{quote(name, safe='')}")
            except MeshError as err:
                if err.code == "permission":
                    continue  # a caller can grant a policy without being allowed to read it
                if err.code != "not_found" or not module.check_mode:
                    raise
                module.warn(f"this task will fail unless an earlier task creates {name}: {err}")


def warn_of_inherited_expiry(module: AnsibleModule, token: dict[str, Any]) -> None:
    """Warn if a token without a TTL will expire. In check mode, token is its creator."""
    if token.get("expires") and not module.params["ttl"]:
        module.warn(
            f"token {module.params['description']} has no ttl and cannot outlive its creator, so it expires at "
            f"{token['expires']}: if it must last longer, create it with a longer-lived token or on a server"
        )


def prediction(module: AnsibleModule, api: Client, before: Any, after: Any) -> dict[str, Any]:
    """Return the part of a result that passes a change on to later tasks in check mode."""
    if not module.check_mode or before == after:
        return {}
    name = module.params["description"]
    ref = {"kind": "token", "parts": [name]}
    change = {"kind": "token", "name": name, "ref": ref, "change": "updated", "before": before, "after": after}
    return {"_predicted": as_predictions(api, [change])}


def delete_token(module: AnsibleModule, api: Client, accessor: str) -> None:
    """Delete a token. In check mode, warn about a conflict, which an earlier task may resolve."""
    children = module.params["children"]
    flags = {"force": module.params["force"], "cascade": children == "delete", "keep_children": children == "keep"}
    query = "&".join(f"{flag}=true" for flag, chosen in flags.items() if chosen)
    path = "tokens/" + quote(accessor, safe="") + (f"?{query}" if query else "")
    if not module.check_mode:
        api.call("DELETE", "/v1/" + path)
        return
    try:
        api.call("DELETE", "/v1/dry-run/" + path)
    except MeshError as err:
        # Other errors say nothing about the real run: check mode may use a read-only token.
        if err.code == "conflict":
            module.warn(f"this task will fail unless an earlier task resolves this conflict: {err}")


def work(module: AnsibleModule, api: Client) -> dict[str, Any]:
    """Write or delete the token."""
    options = module.params
    secret, name = options["secret"] and clean(options["secret"]), f"token {options['description']}"
    if secret:
        module.no_log_values.add(secret)
    token, known = identify(module, api, secret)
    path = "/v1/tokens/" + quote(token.get("accessor", ""), safe="")
    force = "?force=true" if options["force"] else ""
    before = shown(token) if token else None
    if options["state"] == "absent":
        if token:
            delete_token(module, api, token["accessor"])
        return {"changed": bool(token), "diff": difference(name, before, None), **prediction(module, api, before, None)}

    given = without_empty({name: options[name] for name in ("description", "policies", "roles")})
    wish = shown({**token, **given})
    new_secret = bool(token and secret and not known)
    changed = not token or new_secret or wish != shown(token)
    after = {**wish, "secret": "(new secret)"} if new_secret else wish
    result = {"changed": changed, "diff": difference(name, before, after), **prediction(module, api, before, after)}
    if not token and (secret == "" or is_null("secret")):
        raise MeshError("invalid", "secret is empty, so the servers would generate one: set a value or use omit")
    if not token and is_null("ttl"):
        raise MeshError("invalid", "ttl is null, so the token would get no expiry of its own: set a value or use omit")
    # A real run needs this only before a rotation, which can't be undone if the update then fails.
    if changed and (module.check_mode or new_secret and wish != shown(token)):
        check_grants(module, api, wish)
    if not token and module.check_mode:
        creator = api.call("GET", "/v1/whoami").get("token") or {}
        if creator.get("pipeline") and not options["ttl"]:
            raise MeshError(
                "invalid",
                f"{name} has no ttl and cannot outlive the pipeline's login, which expires at {creator['expires']}",
                todo="set a ttl that ends before then, or create long-lived tokens outside the pipeline",
            )
        warn_of_inherited_expiry(module, creator)
    if not changed or module.check_mode:
        return {**result, **({"accessor": token["accessor"]} if token else {})}
    if not token:
        body = {**wish, **without_empty({"ttl": options["ttl"], "secret": secret})}
        made = api.call("POST", "/v1/tokens", body, repeat=bool(secret))
        warn_of_inherited_expiry(module, made["token"])
        # The one that the caller chose is not repeated.
        return {
            **result,
            "accessor": made["token"]["accessor"],
            **without_empty({"secret": made.get("secret") or None}),
        }
    if new_secret:
        api.call("POST", path + "/rotate", without_empty({"secret": secret, "grace": options["grace"]}), repeat=True)
    if wish != shown(token):
        api.call("PUT", path + force, wish, repeat=True)
    return {**result, "accessor": token["accessor"]}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "description": {"type": "str", "required": True},
            "secret": {"type": "str", "no_log": True},
            "policies": {"type": "list", "elements": "str"},
            "roles": {"type": "list", "elements": "str"},
            "ttl": {"type": "str"},
            "children": {"type": "str", "choices": ["delete", "keep"]},
            "grace": {"type": "str"},
            "force": {"type": "bool", "default": False},
            "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
            **CONNECTION_OPTIONS,
        },
        supports_check_mode=True,
    )
    run(module, work)


if __name__ == "__main__":
    main()
