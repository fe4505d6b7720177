# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Options and resource helpers shared by the modules."""

from __future__ import annotations

import difflib
import json
import re
from os.path import commonprefix
from typing import Any, Callable, NoReturn
from urllib.parse import quote

from ansible.module_utils.basic import AnsibleModule, _load_params

from .api import LONG_TIMEOUT, MANY_RESOURCES, Client, MeshError, connect, getenv
from .kinds import NAMESPACED
from .patterns import with_namespace
from .predictions import DEPENDENT, apply_after, delete_after, mesh_of, predictions
from .preview import task_warnings

CONNECTION_OPTIONS: dict[str, Any] = {
    "addr": {"type": "list", "elements": "str"},
    "token": {"type": "str", "no_log": True},
    "token_file": {"type": "path"},
    "ca_cert": {"type": "path"},
    "timeout": {"type": "int", "default": 10},
    "_predicted": {"type": "str", "no_log": True},  # internal: set by the action plugin
}

# The kinds that access policies grant together with their service.
PART_OF_SERVICE = ("route", "service_policy", "rollout", "adoption")

PLAIN_NAME = re.compile(r"[*]|label:|[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


def run(
    module: AnsibleModule,
    work: Callable[[AnsibleModule, Client], dict[str, Any]],
    without_server: dict[str, Any] | None = None,
) -> NoReturn:
    """Do the work of a module, and end it. An error of the API fails with all that it says.

    In check mode, a server that was never started is one that the playbook will install. The result is then the one
    for a mesh without anything: by default, that something would change.
    """
    secret = getenv("MESH_TOKEN")
    if secret:
        module.no_log_values.add(secret)
    if module.params["addr"] is not None and not "".join(module.params["addr"]).strip(" ,") or is_null("addr"):
        module.fail_json(msg="addr is empty, which could select another mesh: set a value or use omit", code="invalid")
    try:
        api = connect(module.params)
        result = work(module, api)
        if module.check_mode and result.get("changes") and result["changed"]:
            result["_predicted"] = as_predictions(api, result["changes"])
            effect = task_warnings(api, result["_predicted"], list(predictions(module, api).values()))
            result["warnings"] = result.get("warnings", []) + effect
    except MeshError as err:
        if err.code != "no_server" or not module.check_mode:
            module.fail_json(msg=str(err), code=err.code)
        module.warn("no server is running yet, so check mode cannot compare against the current state")
        result = without_server or {"changed": True}
    for warning in result.pop("warnings", []):
        module.warn(warning)
    module.exit_json(**result)
    raise AssertionError  # exit_json does not return


def as_predictions(api: Client, changes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the changes of a dry run in the form that later tasks receive."""
    mesh = mesh_of(api)
    found = []
    for change in changes:
        ref = change.get("ref") or valid_ref(change["kind"], change.get("after") or change.get("before") or {})
        if ref and change["change"] != "unchanged":
            found.append({**change, "mesh": mesh, "ref": ref, "path": path_of(ref)})
    return found


def valid_ref(kind: str, spec: dict[str, Any]) -> dict[str, Any]:
    """Like ref_of, but return {} if the spec doesn't identify a resource."""
    try:
        return ref_of(kind, spec)
    except MeshError:
        return {}


def predicted_spec(module: AnsibleModule, api: Client, ref: dict[str, Any]) -> dict[str, Any]:
    """Return the spec that an earlier task would have written in check mode, or {}."""
    return predictions(module, api).get(path_of(ref), {}).get("after") or {}


def is_null(name: str) -> bool:
    """Report whether the task sets an option to null. In module.params, that looks like an omitted option."""
    return _load_params().get(name, "") is None


def find(api: Client, ref: dict[str, Any]) -> dict[str, Any]:
    """Return a resource, or {} if it doesn't exist. A denied request or an unknown kind is an error."""
    try:
        return api.call("GET", path_of(ref))
    except MeshError as err:
        # An unknown kind is also "not_found".
        if err.code == "not_found" and knows_kind(api, ref["kind"]):
            return {}
        raise


def find_all(api: Client, refs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the result of find for each reference. Many resources of one kind are listed instead of looked up."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for ref in refs:
        # Only the servers can tell whether another name is valid, or is an alias, as a source's trust domain can be.
        if len(ref["parts"]) < 5 and all(map(PLAIN_NAME.fullmatch, ref["parts"])):
            groups.setdefault(ref["kind"], []).append(ref)

    found: dict[str, dict[str, Any]] = {}
    for kind, group in groups.items():
        if len(group) > MANY_RESOURCES and may_list_all(api, kind, group):
            listed = {path_of(item["ref"]): item for item in list_around(api, kind, group)}
            found.update({path: listed.get(path, {}) for path in map(path_of, group)})

    return [found[path_of(ref)] if path_of(ref) in found else find(api, ref) for ref in refs]


def may_list_all(api: Client, kind: str, refs: list[dict[str, Any]]) -> bool:
    """Report whether a list would show all of the references. It omits what a token may not read."""
    namespaces = {ref["parts"][0] if len(ref["parts"]) > 1 else "" for ref in refs}
    question = {"verb": "read", "kind": "service" if kind in PART_OF_SERVICE else kind}
    try:
        return all(
            api.call("POST", "/v1/can-i", {**question, "namespace": name}, repeat=True).get("allowed")
            for name in namespaces
        )
    except MeshError as err:
        if err.code != "invalid":  # find reports an unknown kind
            raise
        return False


def list_around(api: Client, kind: str, refs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the resources of a kind that are in the references' namespaces and share the prefix of their names."""
    names: dict[str, list[str]] = {}
    for parts in (ref["parts"] for ref in refs):
        namespace, name = parts[:2] if len(parts) > 1 else ("", parts[0])
        names.setdefault(namespace, []).append(name)

    items = []
    for namespace, within in names.items():
        try:
            items += api.get_all(path_of({"kind": kind, "parts": []}), namespace=namespace, prefix=commonprefix(within))
        except MeshError as err:
            if err.code != "not_found":  # the namespace doesn't exist
                raise
    return items


def is_peered(api: Client, peer: dict[str, Any]) -> bool:
    """Report whether a peering with the referenced peer is established, even if that mesh is unreachable."""
    return bool((find(api, peer).get("status") or {}).get("trust_domain"))


def knows_kind(api: Client, kind: str) -> bool:
    """Report whether the servers support a kind of resource, which they do if it has a collection."""
    try:
        api.call("GET", path_of({"kind": kind, "parts": []}) + "?limit=1")
    except MeshError as err:
        if err.code == "not_found":
            return False
        if err.code != "permission":
            raise
    return True


def check_namespace(kind: str, spec: dict[str, Any]) -> None:
    """Keep an empty or misspelled namespace from selecting the resource of that name in the default namespace."""
    if kind not in NAMESPACED or spec.get("namespace"):
        return
    for field in difflib.get_close_matches("namespace", [str(name) for name in spec], n=1, cutoff=0.8):
        problem = "an empty namespace" if field == "namespace" else f"an unknown field {field}"
        message = f"{kind} {spec.get('name')} has {problem}, so it refers to the default namespace: set namespace"
        raise MeshError("invalid", message)


def without_empty(options: dict[str, Any]) -> dict[str, Any]:
    """Return options without those that were not given."""
    return {name: value for name, value in options.items() if value is not None}


def outcome(changes: list[dict[str, Any]], warnings: list[str] | None = None) -> dict[str, Any]:
    """Return the result of a module for what a write did or would do."""
    changed = [c for c in changes if c["change"] != "unchanged"]
    return {
        "changed": bool(changed),
        "changes": changes,
        "warnings": warnings or [],
        "diff": [
            difference(f"{c.get('kind', '')} {c['name']}".strip(), c.get("before"), c.get("after")) for c in changed
        ],
    }


def difference(name: str, before: Any, after: Any) -> dict[str, str]:
    """Return one part of the output of --diff."""

    def text(value: Any) -> str:
        return json.dumps(value, indent=2, sort_keys=True, ensure_ascii=False) + "\n" if value else ""

    return {"before_header": name, "after_header": name, "before": text(before), "after": text(after)}


def send_apply(api: Client, body: dict[str, Any], timeout: int) -> dict[str, Any]:
    """Send an apply request. Servers of 0.7.0 reject prune_connected, and prune connected hosts without it."""
    # Only for 0.7.0: the next release can drop this.
    try:
        return api.call("POST", "/v1/apply", body, timeout=timeout, repeat=True)
    except MeshError as err:
        if err.code != "invalid" or "prune_connected" not in body:
            raise
    without = {name: value for name, value in body.items() if name != "prune_connected"}
    return api.call("POST", "/v1/apply", without, timeout=timeout, repeat=True)


def apply(
    module: AnsibleModule, api: Client, resources: list[dict[str, Any]], set_name: str = "", prune: bool = False
) -> dict[str, Any]:
    """Write resources, all or none. In check mode, the server says what would change."""
    body: dict[str, Any] = {"resources": resources, "dry_run": bool(module.check_mode)}
    if set_name:
        body.update(set=set_name, prune=prune)
    if prune:
        body["refuse_connected" if module.params["refuse_connected"] else "prune_connected"] = True
    timeout = LONG_TIMEOUT if set_name or len(resources) > MANY_RESOURCES else 0
    try:
        done = send_apply(api, body, timeout)
    except MeshError as err:
        if module.check_mode and is_read_only(api, err):
            return outcome(compare(api, resources, set_name if prune else ""))
        if not module.check_mode or err.code not in DEPENDENT:
            raise
        own = [valid_ref(one["kind"], one["spec"]) for one in resources]
        earlier = [change for change in predictions(module, api).values() if change["ref"] not in own]
        done = apply_after(api, body, earlier, err)
    result = outcome(done.get("changes") or [], done.get("warnings"))
    if api.repeated and not module.check_mode:
        result["changed"] = True  # the write that got no answer may have done it
    return result


def delete(module: AnsibleModule, api: Client, refs: list[dict[str, Any]]) -> dict[str, Any]:
    """Atomically delete the given resources, skipping any that don't exist."""
    predicted = predictions(module, api)
    there = []
    never_created = []
    for ref, found in zip(refs, find_all(api, refs)):
        status = found.get("status") or {}
        # Deleting a service that has instances makes it implicit, so the next run must not fail on it.
        if ref["kind"] == "service" and status.get("implicit") and status.get("instances"):
            module.warn(f"service {found['name']} is not declared, and will be removed after its last instance")
        elif found:
            there.append(ref)
        elif predicted.get(path_of(ref), {}).get("after"):
            name = predicted[path_of(ref)]["name"]
            never_created.append({"kind": ref["kind"], "name": name, "change": "deleted", "ref": ref})
    if not there:
        return outcome(never_created)
    body = {"resources": there, "dry_run": bool(module.check_mode)}
    try:
        done = api.call("POST", "/v1/delete", body, timeout=LONG_TIMEOUT)
    except MeshError as err:
        if err.code == "not_found" and not any(find_all(api, there)):
            return outcome([])  # another client deleted them first
        if module.check_mode and is_read_only(api, err):
            return outcome(deletions(api, there) + never_created)
        if not predicted or err.code != "conflict":
            raise
        earlier = [change for change in predicted.values() if change["ref"] not in there]
        done = delete_after(api, find_all(api, there), earlier, err)
    return outcome((done.get("changes") or []) + never_created, done.get("warnings"))


def is_read_only(api: Client, error: MeshError) -> bool:
    """Report whether a dry run was denied to a token that can't write anything, and so is meant only for check mode."""
    if error.code != "permission":
        return False

    return not any("write" in rule["verbs"] for rule in api.call("GET", "/v1/whoami").get("rules") or [])


def compare(api: Client, resources: list[dict[str, Any]], pruned_set: str) -> list[dict[str, Any]]:
    """Return the changes of an apply without a dry run. The servers store each spec as it was written."""
    changes = []
    refs = [ref_of(one["kind"], one["spec"]) for one in resources]

    for one, ref, found in zip(resources, refs, find_all(api, refs)):
        change = {"kind": one["kind"], "name": name_of(ref, one["spec"]), "change": "created", "after": one["spec"]}
        if found:
            same = found["spec"] == one["spec"] and not (found.get("status") or {}).get("implicit")
            change.update(name=found["name"], change="unchanged" if same else "updated", before=found["spec"])
        changes.append(change)

    status = find(api, {"kind": "set", "parts": [pruned_set]}).get("status") if pruned_set else None
    members = (status or {}).get("members") or []

    kept = {path_of(ref) for ref in refs}

    return changes + deletions(api, [member for member in members if path_of(member) not in kept])


def deletions(api: Client, refs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the changes of a deletion without a dry run."""
    items = [item for item in find_all(api, refs) if item]

    return [{"kind": one["kind"], "name": one["name"], "change": "deleted", "before": one["spec"]} for one in items]


def name_of(ref: dict[str, Any], spec: dict[str, Any]) -> str:
    """Return the display name of a resource that doesn't exist yet."""
    names = [spec["source"], spec["destination"]] if ref["kind"] == "intention" else ["/".join(ref["parts"])]

    return " → ".join(name.removeprefix("default/") for name in names)


def path_of(ref: dict[str, Any]) -> str:
    """Return the path of a resource."""
    parts, query = ref["parts"], ""
    if ref["kind"] == "intention" and len(parts) == 5:
        query = "?trust_domain=" + quote(parts[4], safe="")
    kind = ref["kind"]
    collection = kind[:-1] + "ies" if kind.endswith("policy") else kind + ("es" if kind.endswith("s") else "s")
    return "/v1/" + "/".join([quote(part, safe="") for part in [collection, *parts[:4]]]) + query


def ref_of(kind: str, spec: dict[str, Any]) -> dict[str, Any]:
    """Return what names a resource in the API."""
    if kind == "intention":
        parts = split_name(wanted(kind, spec, "destination")) + split_source(wanted(kind, spec, "source"))
    elif kind in NAMESPACED:
        spec = with_namespace(spec)
        parts = [spec.get("namespace") or "default", wanted(kind, spec, "name")]
    else:
        parts = [wanted(kind, spec, "name")]
    return {"kind": kind, "parts": parts}


def wanted(kind: str, spec: dict[str, Any], field: str) -> str:
    """Return a field that must be there."""
    if not spec.get(field):
        raise MeshError("invalid", f"the {kind} has no {field}, which is required to identify it")
    return str(spec[field])


def split_name(name: str) -> list[str]:
    """Return namespace and name of "web", "ns/web", "ns/*" or "*"."""
    if name == "*":
        return ["*", "*"]
    namespace, slash, rest = name.partition("/")
    return [namespace, rest] if slash else ["default", name]


def split_source(source: str) -> list[str]:
    """Return the parts of a source, of which one of another mesh has one more: its trust domain or its peer."""
    if source.startswith("label:"):
        return ["label:", source[len("label:") :]]
    if not source.startswith("spiffe://"):
        peer, colon, name = source.rpartition(":")
        return split_name(name) + ([peer + colon] if colon else [])
    domain, _slash, path = source[len("spiffe://") :].partition("/")
    if path == "*":
        return ["*", "*", domain]
    parts = path.split("/")
    if len(parts) != 4 or parts[0] != "ns" or parts[2] != "svc":
        raise MeshError("invalid", f"invalid source {source!r}: use spiffe://TD/ns/NS/svc/SERVICE or spiffe://TD/*")
    return [parts[1], parts[3], domain]


def as_resource(item: dict[str, Any]) -> dict[str, Any]:
    """Return a resource of a manifest, whose kind and fields share one level, in the API's format."""
    if not item.get("kind"):
        raise MeshError("invalid", "a resource has no kind: specify one, such as intention")
    return {"kind": str(item["kind"]).lower(), "spec": {name: value for name, value in item.items() if name != "kind"}}
