"""Tests of how the collection handles mistakes. TestMistakes runs them against a real server.

The modules run in this process, because starting Ansible for each case would take minutes.
"""

from __future__ import annotations

import base64
import contextlib
import importlib
import io
import itertools
import json
import os
import re
import ssl
import subprocess
import tempfile
import unittest
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest import mock

from ansible.module_utils import basic
from ansible.module_utils.common import warnings


def load(name: str) -> Any:  # noqa: ANN401
    """Import a part of the collection."""
    return importlib.import_module("ansible_collections.meshd.mesh.plugins." + name)


def run(module: str, check: bool = False, **options: object) -> dict[str, Any]:
    """Run a module, and return its result."""
    basic._ANSIBLE_ARGS = json.dumps({"ANSIBLE_MODULE_ARGS": {**options, "_ansible_check_mode": check}}).encode()
    warnings._global_warnings.clear()
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.suppress(SystemExit):
        load("modules.mesh_" + module).main()
    return dict(json.loads(out.getvalue()))


def names(kind: str, **options: object) -> list[str]:
    """List the resources of a kind."""
    return [one["name"] for one in run("info", False, kind=kind, **options)["found"]]


class Modules(unittest.TestCase):
    def succeeds(self, module: str, check: bool = False, **options: object) -> dict[str, Any]:
        result = run(module, check, **options)
        self.assertNotIn("failed", result, result)
        return result

    def fails(self, text: str, module: str, **options: object) -> None:
        """Assert that both check mode and a real run fail."""
        for check in True, False:
            result = run(module, check, **options)
            self.assertTrue(result.get("failed"), (check, options, result))
            self.assertIn(text, result["msg"].lower())

    def test_drain(self) -> None:
        self.succeeds("node", name="vm-17", services=["web"])
        self.fails("vm-71", "node", name="vm-71", drained=True)
        self.fails("reason", "node", name="vm-17", services=[], drained=True, reason="x" * 300)
        self.assertEqual(names("nodes", prefix="vm-"), ["vm-17"])
        node = self.succeeds("node", name="vm-17", drained=True)["node"]
        self.assertEqual((node["spec"]["services"], node["status"]["drain"]), (["web"], True))

    def test_rolling_update(self) -> None:
        self.fails("app-71", "node", name="app-71", healthy_for=1)
        self.fails("less than healthy_timeout", "node", name="app-17", healthy_for=120)
        self.fails("requires drained=false", "node", name="app-17", if_reason="update")

        self.succeeds("node", name="app-17", services=["stock"], drained=True, reason="update")
        result = run("node", name="app-17", drained=False, healthy_for=0, healthy_timeout=1)
        self.assertIn("stock has no instance", result["msg"])

        result = self.succeeds("node", name="app-17", drained=False, if_reason="another update")
        self.assertTrue(result["node"]["status"]["drain"])
        result = self.succeeds("node", name="app-17", services=[], healthy_for=0, drained=False, if_reason="update")
        self.assertFalse(result["node"]["status"]["drain"])

    def test_deletion_stays_in_its_namespace(self) -> None:
        self.succeeds("service", name="cart", ports=[{"name": "http", "protocol": "http"}])
        self.fails(
            "namespce", "resource", state="absent", resources=[{"kind": "service", "namespce": "shop", "name": "cart"}]
        )
        self.fails(
            "empty namespace",
            "resource",
            state="absent",
            resources=[{"kind": "service", "namespace": None, "name": "cart"}],
        )
        self.fails("empty namespace", "service", state="absent", namespace="", name="cart")
        self.assertEqual(names("services", prefix="cart"), ["cart"])
        self.assertTrue(
            self.succeeds("resource", state="absent", resources=[{"kind": "service", "name": "cart"}])["changed"]
        )

    def test_qualified_service(self) -> None:
        self.succeeds("resource", resources=[{"kind": "namespace", "name": "depot"}])
        self.assertTrue(self.succeeds("service", name="depot/crane", owner="a")["changed"])
        self.assertFalse(self.succeeds("service", name="crane", namespace="depot", owner="a")["changed"])
        self.fails("not both", "service", name="depot/crane", namespace="default", state="absent")
        self.fails("empty namespace", "service", name="crane", namespace=None, state="absent")
        self.assertTrue(self.succeeds("service", name="depot/crane", state="absent")["changed"])

    def test_parsed_values_are_not_text(self) -> None:
        for value in False, 8:  # no and 010
            self.fails("quoted string", "node", name="unquoted", labels={"site": value})

    def test_filters_are_never_dropped(self) -> None:
        self.fails("empty entry", "info", kind="nodes", labels=[""])
        self.fails("cannot be filtered", "info", kind="tokens", prefix="ci-")
        self.fails("prefix is empty", "info", kind="nodes", prefix="")

    def test_empty_values_change_nothing(self) -> None:
        pair = {"source": "unset", "destination": "api"}
        self.fails("ports is empty", "intention", action="allow", ports=[], **pair)
        self.fails("expires is null", "intention", action="allow", expires=None, **pair)
        self.fails("methods: is empty", "intention", rules=[{"action": "allow", "methods": []}], **pair)
        self.fails("addr is empty", "intention", action="allow", addr="", **pair)
        self.fails("empty namespace", "service", namespace="", name="unset")
        self.fails("ttl is null", "token", description="unset", policies=["admin"], ttl=None)

    def test_token(self) -> None:
        first, second = "a1b2c3d4-efghijklmnopqrstuvwxyz-56789", "z9y8x7w6-vutsrqponmlkjihgfedcba-54321"
        self.succeeds("token", description="ci", secret=first, policies=["read-only"])
        self.succeeds("token", description="backup", policies=["read-only"])
        for state in "present", "absent":
            self.fails("belongs to token ci", "token", description="backup", secret=first, state=state)
        self.assertNotIn("warnings", self.succeeds("token", True, description="ci", policies=["admin"]))
        self.assertIn(
            "read-onyl", self.succeeds("token", True, description="ci", policies=["read-onyl"])["warnings"][0]
        )
        self.assertTrue(run("token", description="ci", secret=second, policies=["read-onyl"])["failed"])
        self.assertFalse(self.succeeds("token", description="ci", secret=first)["changed"], "the secret was rotated")

    def test_token_with_children(self) -> None:
        roots = tempfile.NamedTemporaryFile("w")
        self.addCleanup(roots.close)
        (root,) = self.succeeds("info", kind="roots")["found"][0]["mesh.example.com"]
        roots.write(ssl.DER_cert_to_PEM_cert(base64.b64decode(root)))
        roots.flush()
        for choice in "keep", "delete":
            parent = self.succeeds("token", description="parent", policies=["admin"])["secret"]
            as_parent: dict[str, Any] = {"addr": ["127.0.0.1:7400"], "ca_cert": roots.name, "token": parent}
            child = f"child to {choice}"
            self.succeeds("token", description=child, policies=["read-only"], **as_parent)
            self.assertIn("still valid", run("token", True, description="parent", state="absent")["warnings"][0])
            self.assertIn("still valid", run("token", description="parent", state="absent")["msg"])
            self.succeeds("token", description="parent", state="absent", children=choice)
            self.assertEqual(self.succeeds("token", description=child, state="absent")["changed"], choice == "keep")

    def test_join_token(self) -> None:
        group = {"name_prefix": "web-", "max_uses": 5, "ttl": "30d", "services": ["web", "default/*"]}
        mistakes: list[tuple[str, dict[str, Any]]] = [
            ("vm_1", {"node": "VM_1"}),
            ("ttl", {"node": "vm-1", "ttl": "25h"}),
            ("takeover", {"node": "vm-1", "takeover": True}),
            ("a/b/c", {"node": "vm-1", "services": ["a/b/c"]}),
            ("soon", {**group, "forget_after": "soon"}),
            ("name_prefix", {**group, "name_prefix": "web-*"}),
            ("max_uses", {**group, "max_uses": None}),
            ("ttl", {**group, "ttl": None}),
            ("ttl", {**group, "ttl": "91d"}),
            ("services", {**group, "services": []}),
            ("replace", {**group, "replace": True}),
        ]
        for text, options in mistakes:
            self.fails(text, "join_token", **options)
        valid: dict[str, Any] = {**group, "takeover": True, "forget_after": "1h30m"}
        self.assertNotIn("token", self.succeeds("join_token", True, **valid))
        accessor = self.succeeds("join_token", **valid)["accessor"]
        (token,) = load("module_utils.api").connect({}).call("GET", "/v1/join-tokens")["tokens"]
        self.assertEqual((token["accessor"], token["max_uses"], token["takeover"]), (accessor, 5, True))
        self.assertIn("forget_after", token)


class CheckMode(unittest.TestCase):
    def setUp(self) -> None:
        self.predicted: list[dict[str, Any]] = []

    def check(self, module: str, error: str = "", **options: object) -> dict[str, Any]:
        """Run the next task of a play in check mode, and assert that it fails only with the given error."""
        result = run(module, True, _predicted=json.dumps(self.predicted) if self.predicted else None, **options)
        self.predicted += result.get("_predicted", [])
        self.assertEqual(result.get("failed", False), bool(error), result)
        self.assertIn(error, result.get("msg", ""))
        return result

    def test_creation(self) -> None:
        self.check("resource", resources=[{"kind": "namespace", "name": "blog"}])
        self.check("resource", set="many", resources=[{"kind": "node", "name": f"n-{i}"} for i in range(70)])
        self.check("service", namespace="blog", name="api", ports=[{"name": "http", "protocol": "http"}])
        owned = self.check("service", namespace="blog", name="api", owner="team")
        self.assertIn("ports", owned["changes"][0]["after"])
        allowed = self.check("intention", source="blog/web", destination="blog/api", action="allow")
        self.assertEqual([change["kind"] for change in allowed["changes"]], ["intention"])
        self.check("node", name="n-1", drained=True)
        self.check("info", kind="services", namespace="blog")

        self.check("intention", "blgo", source="blog/web", destination="blgo/api", action="allow")
        self.check("intention", "maybe", source="blog/web", destination="blog/api", rules=[{"action": "maybe"}])
        self.check("node", "n-99", name="n-99", drained=True)
        self.check("node", name="n-2", state="absent")
        self.check("node", "n-2", name="n-2", drained=True)
        self.assertNotIn("blog", names("namespaces"))

        self.predicted = [{**change, "mesh": "other.example"} for change in self.predicted]
        self.check("intention", "blog", source="blog/web", destination="blog/api", action="allow")

    def test_deletion(self) -> None:
        namespace = {"kind": "namespace", "name": "old"}
        intentions = [{"kind": "intention", "source": s, "destination": "old/db", "action": "allow"} for s in "ab"]
        policy = {"kind": "policy", "name": "old", "rules": [{"kinds": ["node"], "name": "*", "verbs": ["read"]}]}
        self.assertTrue(run("resource", resources=[namespace, policy, *intentions])["changed"])
        self.assertTrue(run("token", description="retired", policies=["old"])["changed"])

        for intention in intentions:
            self.check("resource", "still has", state="absent", resources=[namespace])
            self.check("resource", state="absent", resources=[intention])
        self.assertEqual(len(self.check("resource", state="absent", resources=[namespace])["changes"]), 1)

        self.check("resource", "in use", state="absent", resources=[policy])
        self.check("token", description="retired", state="absent")
        self.assertIn("token retired", self.check("resource", state="absent", resources=[policy])["warnings"][0])

    def test_playbook(self) -> None:
        tasks = [
            {"meshd.mesh.mesh_resource": {"resources": [{"kind": "namespace", "name": "wiki"}]}},
            {"meshd.mesh.mesh_intention": {"source": "wiki/web", "destination": "wiki/db", "action": "allow"}},
        ]
        defaults = {"group/meshd.mesh.mesh": {"addr": os.environ["MESH_ADDR"]}}
        plays = [
            {"hosts": "localhost", "gather_facts": False, "module_defaults": defaults, "tasks": [t]} for t in tasks
        ]
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "site.yml")
        path.write_text(json.dumps(plays))
        done = subprocess.run(
            ["/usr/bin/ansible-playbook", "--check", path],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**os.environ, "LC_ALL": "C.UTF-8", "MESH_ADDR": f"unix://{path}.unused", "ANSIBLE_PIPELINING": "1"},
        )
        self.assertIn("changed=2", done.stdout, done.stderr)
        self.assertNotIn("wiki", names("namespaces"))


class Files(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.config, self.hcl = load("module_utils.config"), load("module_utils.hcl")

    def next_text(self, before: str, prune: bool, **settings: object) -> str:
        path = self.dir / "agent.hcl"
        path.write_text(before)
        return str(self.config.next_text(str(path), settings, prune)[0])

    def test_scan(self) -> None:
        text = 'a = "x # y" // z\n/* b = 1 */ s "etcd" { l = [\n"1",\n{ k = 2 },\n] }\n'
        text += "o = { k: true }\nh = <<E\nc = {\nE\nz = 1"
        self.assertEqual(
            self.hcl.scan(text),
            [
                ("a", "x # y"),
                ("s.etcd", ""),
                ("s.etcd.l", '["1",{k=2}]'),
                ("o", ""),
                ("o.k", "true"),
                ("h", "<<E\nc = {\nE"),
                ("z", "1"),
            ],
        )
        services = [{"name": "web", "meta": {"namespace": "x"}}, {"name": "cron", "namespace": "batch", "port": 1}]
        self.assertEqual(self.hcl.service_names(self.hcl.render_services(services)), ["default/web", "batch/cron"])

    def test_parsed_values_are_marked(self) -> None:
        text = self.hcl.render({"a1": -8, "b": {"c": [False, 0.5, 'x" 8 true', {"7": 7}]}})
        self.assertEqual(
            self.hcl.mark_parsed(text), 'a1 = (-8)\nb {\n  c = [(false), 0.5, "x\\" 8 true", {"7": (7)}]\n}\n'
        )

    def test_settings_are_not_lost(self) -> None:
        foreign = 'node_name = "a"\nservers = ["exec=list ${x}"]\ndns {\n  addresses = []\n}\n'
        ours, minimal = self.config.HEADER + foreign, self.config.HEADER + 'node_name = "a"\n'
        for before in ours, foreign:
            self.assertEqual(self.next_text(before, False, node_name="a"), before)
            with self.assertRaisesRegex(self.config.UnsafeChange, "would be lost: servers, dns[.] "):
                self.next_text(before, False, node_name="b")
            self.assertEqual(self.next_text(before, True, node_name="a", servers=None, dns=None), minimal)
        self.assertEqual(self.next_text(ours, True, node_name="a"), minimal)
        with self.assertRaisesRegex(self.config.UnsafeChange, "did not write it.*lost: dns.addresses[.] "):
            self.next_text(foreign, True, node_name="a", servers=["b"], dns={})

    def test_server_keeps_its_data(self) -> None:
        old = {"trust_domain": "a.example", "data_dir": str(self.dir)}
        key = str(self.dir / "new.key")

        def change(secret: str = "", **settings: str) -> None:
            self.config.check_server(self.hcl.render(old), self.hcl.render({**old, **settings}), {key: secret})

        change(trust_domain="b.example")  # the server has never started
        (self.dir / "cluster.key").write_text("one\n")
        change("one\ntwo", cluster_key_file=key)
        for text, settings in (
            ("belongs to a.example", {"trust_domain": "b.example"}),
            ("without its data", {"data_dir": str(self.dir / "typo")}),
            ("lacks the key", {"cluster_key_file": key}),
        ):
            with self.assertRaisesRegex(self.config.UnsafeChange, text):
                change("two", **settings)

    def test_server_keeps_its_store(self) -> None:
        def render(*stores: str) -> str:
            blocks = {name: {"endpoints": ["https://store.example"]} for name in stores}
            return str(self.hcl.render({"data_dir": str(self.dir), "store": blocks or None}))

        (self.dir / "external-store").write_text("etcd\n")
        self.config.check_server(render("etcd"), render("etcd", "consul"), {})
        self.config.check_server(render("etcd", "consul"), render("etcd"), {})
        for after in render(), render("consul"):
            with self.assertRaisesRegex(self.config.UnsafeChange, "cannot remove the store etcd"):
                self.config.check_server(render("etcd"), after, {})

        (self.dir / "external-store").unlink()  # as after a migration to Raft
        (self.dir / "store").mkdir()
        self.config.check_server(render("etcd"), render(), {})


class Uninstall(unittest.TestCase):
    def play(self, tasks: list[dict[str, Any]], **hosts: object) -> str:
        """Run tasks with the role's variables. Each host's variables stand in for what the role reads from it."""
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        inventory = {"all": {"hosts": hosts}, "mesh_servers": {"hosts": {"srv": self.machine(server=True)}}}
        scope = {"import_role": {"name": "meshd.mesh.uninstall", "tasks_from": "scope"}}
        play = {"hosts": "all", "connection": "local", "gather_facts": False, "tasks": [scope, *tasks]}
        (directory / "hosts.json").write_text(json.dumps(inventory))
        (directory / "site.yml").write_text(json.dumps([play]))
        return subprocess.run(
            ["/usr/bin/ansible-playbook", "--check", "--inventory", "hosts.json", "site.yml"],
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, "LC_ALL": "C.UTF-8"},
        ).stdout

    def machine(self, domain: str = "", server: bool = False, **identity: object) -> dict[str, Any]:
        known = {"exists": bool(domain), "trust_domain": domain, "displaced": False, "connected": False}
        return {
            "mesh__present": {"stdout": "/etc/meshd/server.hcl" if server else "/usr/bin/meshd"},
            "mesh__identity": {**known, "node": "vm", "roots": ["ours"], **identity},
            "mesh__node": {"results": [{"found": [{"name": "vm"}]}]},
            "mesh__roots": {"found": [{"a.example": ["ours"]}]},
        }

    def test_deletes_only_one_mesh(self) -> None:
        out = self.play([], other=self.machine(server=True), a=self.machine("a.example"), b=self.machine("b.example"))
        self.assertIn("other is a server outside the group mesh_servers", out)
        self.assertIn("hosts of a.example and b.example", out)

    def test_revokes_only_its_own_credentials(self) -> None:
        out = self.play(
            [{"debug": {"msg": "{{ inventory_hostname }} revokes: {{ mesh__revokes }}"}}],
            connected=self.machine("a.example", connected=True),
            deleted=self.machine("a.example", node="gone"),
            stopped=self.machine("a.example"),
            foreign=self.machine("a.example", node="gone", roots=["theirs"]),
        )
        for host, revokes in {"connected": True, "deleted": True, "stopped": False, "foreign": False}.items():
            self.assertIn(f"{host} revokes: {revokes}", out)

    def test_last_nomad_client_can_leave(self) -> None:
        instances = [
            {"ref": {"parts": ["default", service, "nomad-1", instance]}, "status": {"health": "passing"}}
            for service, instance in [("nomad-client", "_nomad-client-abc"), ("web", "_nomad-task-abc")]
        ]
        self.assertEqual(load("filter.lost_services").lost_services(instances, ["nomad-1"]), ["web"])


class Health(unittest.TestCase):
    """A mock stands in for the API, and returns a scripted instance for each poll. Each poll takes one second."""

    def polls_until_healthy(self, statuses: Iterable[dict[str, Any]]) -> int:
        health = load("module_utils.health")
        api = mock.Mock()
        instance = {"name": "api/vm/api", "ref": {"parts": ["default", "api", "vm", "api"]}}
        api.get_all.side_effect = ([{**instance, "status": status}] for status in statuses)
        with mock.patch.object(health, "time") as clock:
            clock.monotonic.side_effect = itertools.count()
            health.wait_until_healthy(api, {"name": "vm", "spec": {"services": ["api"]}}, period=3, timeout=20)
        return int(api.get_all.call_count)

    def status(self, health: str, since: int = 0) -> dict[str, Any]:
        check = {"name": "alive", "health": health, "since": str(since), "output": "404"}
        return {"health": health, "drain": True, "checks": [check]}

    def test_a_failure_restarts_the_period(self) -> None:
        passing, critical = self.status("passing"), self.status("critical")
        self.assertEqual(self.polls_until_healthy([passing] * 9), 4)
        self.assertEqual(self.polls_until_healthy([passing, passing, critical] + [passing] * 9), 7)

    def test_unhealthy_instances(self) -> None:
        cases: dict[str, Iterable[dict[str, Any]]] = {
            "check alive: 404": itertools.repeat(self.status("critical")),
            "unreachable": itertools.repeat({**self.status("passing"), "stale": True}),
            "no proxy": itertools.repeat({**self.status("passing"), "down": "no proxy"}),
            "keep changing": (self.status("passing", since=second // 2) for second in itertools.count()),
        }
        for problem, statuses in cases.items():
            with self.assertRaisesRegex(load("module_utils.api").MeshError, problem):
                self.polls_until_healthy(statuses)


class Plugins(unittest.TestCase):
    def test_filters(self) -> None:
        found = load("filter.misspelled").misspelled(
            ["mesh_servcies", "mesh_services", "mesh_servers", "mesh__name", "mesh_team"]
        )
        self.assertEqual(found, ["The roles have no variable mesh_servcies. Did you mean mesh_services?"])
        uncovered = load("filter.uncovered").uncovered
        self.assertEqual(uncovered(["web", "api", "a/web", "b/x"], ["default/web", "b/*"]), ["api", "a/web"])
        self.assertEqual(uncovered(["web", "b/x"], ["*"]), [])

    def test_qualified_names(self) -> None:
        definitions = load("filter.definitions").definitions
        self.assertEqual(definitions({"shop/api": None}), [{"name": "api", "namespace": "shop"}])
        conflict = [{"name": "shop/api", "namespace": "web"}]
        self.assertEqual(definitions(conflict), conflict)
        resources = load("module_utils.resources")
        export = resources.as_resource({"kind": "EXPORT", "name": "batch/*"})
        self.assertEqual(resources.ref_of(export["kind"], export["spec"]), {"kind": "export", "parts": ["batch", "*"]})

    def test_inventory_never_widens(self) -> None:
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "prod.mesh.yml")
        for line, text in ("lables: [rack=r1]", "did you mean labels?"), ("labels: ['']", "empty entry"):
            path.write_text(f"plugin: meshd.mesh.mesh\n{line}\n")
            done = subprocess.run(
                ["/usr/bin/ansible-inventory", "--list", "--inventory", path],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                env={**os.environ, "LC_ALL": "C.UTF-8"},
            )
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(text, " ".join(done.stderr.split()))

    def test_inventory_overrides_no_role_variable(self) -> None:
        """A host variable of the plugin would silently override the same variable in group_vars."""
        self.assertNotIn("failed", run("node", name="listed-1", services=["web"]))
        self.addCleanup(run, "node", name="listed-1", state="absent")
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "prod.mesh.yml")
        path.write_text("plugin: meshd.mesh.mesh\nstates: [connected, stale, left, unknown]\n")
        listed = subprocess.check_output(
            ["/usr/bin/ansible-inventory", "--host", "listed-1", "--inventory", path],
            stdin=subprocess.DEVNULL,
            env={**os.environ, "LC_ALL": "C.UTF-8"},
        )
        variables = json.loads(listed)
        self.assertEqual(variables["mesh_allowed_services"], ["web"])

        misspelled = load("filter.misspelled")
        used = set()
        for file in Path(misspelled.__file__).parents[2].glob("roles/**/*.yml"):
            used.update(re.findall(r"\bmesh_\w+", file.read_text()))
        # The agent role must keep the node's name, and a Nomad client's restriction, which is only a default.
        self.assertEqual(used & set(variables), {"mesh_node_name", "mesh_allowed_services"})
        self.assertEqual(set(variables) - set(misspelled.OTHERS), {"mesh_node_name"})


if __name__ == "__main__":
    unittest.main()
