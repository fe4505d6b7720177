#!/usr/bin/python
# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Write a server's or agent's configuration and report which units need a restart."""

from __future__ import annotations

DOCUMENTATION = r"""
module: mesh_config
short_description: Configure a meshd server or agent
description:
  - Writes C(/etc/meshd/server.hcl), or C(/etc/meshd/agent.hcl) and the host's service definitions. All files are
    validated before any of them is written.
  - Fails if a file that Ansible didn't write would lose settings, or if a server would lose access to its data because
    its C(trust_domain), C(data_dir) or C(cluster_key_file) changes.
  - Reports which processes on the host are running with an outdated configuration or binary. The result does not depend
    on earlier runs, so an interrupted playbook never causes a missed restart.
  - The C(meshd.mesh.server) and C(meshd.mesh.agent) roles use this module.
version_added: "1.0.0"
author: The meshd authors (@meshd)
attributes:
  check_mode:
    description: Validates the files without writing them, and reports which units would need a restart.
    support: full
  diff_mode:
    description: Shows the changes to the file.
    support: full
options:
  program:
    description: Whether to configure the server or the agent.
    type: str
    choices: [server, agent]
    required: true
  settings:
    description: The complete settings for the file. Specify HCL blocks as dictionaries.
    type: dict
    required: true
  prune:
    description:
      - Whether to remove existing settings that I(settings) omits. A setting that is C(null) is always removed.
      - If false, a file that has such settings is left as it is, and the task fails if the file needs other changes.
    type: bool
    default: true
  services:
    description:
      - The host's service definitions, in the same format as a service file. Used only with C(program=agent).
      - They are written to C(ansible.hcl) in the services directory. Other files in that directory are left unchanged.
      - If omitted, the existing definitions are kept. To remove all of them, specify an empty list.
    type: list
    elements: dict
  secrets:
    description: Secret files to write, as a dictionary of paths to contents. Only the server or agent can read them.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Set this host's zone
  meshd.mesh.mesh_config:
    program: agent
    settings:
      node_name: vm-a
      zone: zone-a
  register: config

- name: Restart the agent if necessary
  ansible.builtin.systemd:
    name: meshd-agent
    state: restarted
  when: "'meshd-agent' in config.outdated"
"""

RETURN = r"""
outdated:
  description:
    - The running systemd units that must be restarted to pick up the current files.
    - With C(program=agent), the list can include C(mesh-proxy), which needs only a reload that drains its connections.
  returned: success
  type: list
  elements: str
  sample: [meshd-server]
installed:
  description: Whether meshd is installed. This can be false only in check mode.
  returned: success
  type: bool
previous_services:
  description: The services that C(ansible.hcl) defined before this task, as C(NAMESPACE/NAME).
  returned: success
  type: list
  elements: str
"""

import filecmp
import glob
import grp
import os
import pwd
import re
import shutil
import tempfile
import time
from typing import Any, NamedTuple

from ansible.module_utils.basic import AnsibleModule

from ansible_collections.meshd.mesh.plugins.module_utils.config import HEADER, UnsafeChange, check_server, next_text
from ansible_collections.meshd.mesh.plugins.module_utils.hcl import (
    mark_parsed,
    read,
    render_services,
    scan,
    service_names,
)
from ansible_collections.meshd.mesh.plugins.module_utils.patterns import with_namespace

UNITS = {"server": ["meshd-server"], "agent": ["mesh-proxy", "meshd-agent"]}

# These only matter while a server starts or joins a cluster, so nothing is restarted for them: servers that are there
# go on when another one is added.
AT_START = re.compile(r"^(bootstrap_expect|bootstrap_token_file|retry_join) .*\n", re.MULTILINE)

INVALID = 2  # the exit code of meshd and meshctl for a file with an error
VALIDATE_SERVICES = ["meshctl", "validate", "--services", "-f"]


class File(NamedTuple):
    """A file's current and next content. Empty content means that the file doesn't exist."""

    path: str
    before: str
    after: str

    def needs_restart(self) -> bool:
        """Report whether the change affects a running program."""
        return AT_START.sub("", self.before) != AT_START.sub("", self.after)


def validate(module: AnsibleModule, file: File, command: list[str]) -> None:
    """Fail if a command, which receives the path of a copy, finds an error in the file's next content."""
    if not file.after or file.after == file.before or not module.get_bin_path(command[0]):
        return
    copy = os.path.join(tempfile.mkdtemp(dir=module.tmpdir), os.path.basename(file.path))
    with open(copy, "w", encoding="utf-8") as out:
        out.write(mark_parsed(file.after))
    code, stdout, stderr = module.run_command([*command, copy])
    if code == INVALID:
        module.fail_json(msg=(stdout + stderr).replace(copy, file.path).strip())
    for line in stderr.replace(copy, file.path).splitlines():
        if line.startswith("warning: "):
            module.warn(line[len("warning: ") :])


def validate_directory(module: AnsibleModule, file: File) -> None:
    """Fail if the new services conflict with other service files, for example by using the same port."""
    directory, name = os.path.split(file.path)
    if not file.after or file.after == file.before or not module.get_bin_path("meshctl"):
        return
    others = [other for other in glob.glob(glob.escape(directory) + "/*") if other != file.path]
    if not others:
        return
    copy = tempfile.mkdtemp(dir=module.tmpdir)
    for other in filter(os.path.isfile, others):
        shutil.copy(other, copy)
    if module.run_command([*VALIDATE_SERVICES, copy])[0] != 0:
        return  # an error in another file must not block this one
    with open(os.path.join(copy, name), "w", encoding="utf-8") as out:
        out.write(file.after)
    code, stdout, stderr = module.run_command([*VALIDATE_SERVICES, copy])
    if code == INVALID:
        module.fail_json(msg=(stdout + stderr).replace(copy, directory).strip())


def put(module: AnsibleModule, file: File) -> bool:
    """Write or delete a file, and report whether that is a change.

    Only root can write to the file, because the agent runs command checks only from such files.
    """
    state = os.stat(file.path) if file.before else None
    exposed = state is not None and file.after.startswith(HEADER) and (state.st_uid != 0 or state.st_mode & 0o022 != 0)
    if file.after == file.before and not exposed:
        return False
    if module.check_mode:
        return True
    if not file.after:
        os.remove(file.path)
        return True
    os.makedirs(os.path.dirname(file.path), 0o755, exist_ok=True)
    handle, temporary = tempfile.mkstemp(dir=module.tmpdir)
    with os.fdopen(handle, "w", encoding="utf-8") as out:
        out.write(file.after)
    module.atomic_move(temporary, file.path)  # keeps an existing file's owner, mode and SELinux context
    os.chown(file.path, 0, -1)
    os.chmod(file.path, state.st_mode & 0o644 if state else 0o644)
    if state and not file.needs_restart():
        os.utime(file.path, (state.st_mtime, state.st_mtime))
    return True


def put_secret(module: AnsibleModule, path: str, text: str, user: str) -> bool:
    """Bring a secret file to its content, and tell whether it had another one, owner or mode."""
    text = text.strip() + "\n"
    try:
        state = os.stat(path)
        owner = pwd.getpwnam(user)
        if read(path) == text and (state.st_uid, state.st_mode & 0o777) == (owner.pw_uid, 0o600):
            return False
    except (FileNotFoundError, KeyError):
        pass  # there is no file yet, or in check mode no user
    if not module.check_mode:
        os.makedirs(os.path.dirname(path), 0o755, exist_ok=True)
        handle, temporary = tempfile.mkstemp(dir=os.path.dirname(path))  # only its owner can read it
        module.add_cleanup_file(temporary)
        with os.fdopen(handle, "w", encoding="utf-8") as file:
            file.write(text)
        os.chown(temporary, pwd.getpwnam(user).pw_uid, grp.getgrnam(user).gr_gid)
        os.replace(temporary, path)
    return True


def is_outdated(module: AnsibleModule, unit: str, file: File) -> bool:
    """Tell whether a unit runs, and is older than its program or its file."""
    systemctl = module.get_bin_path("systemctl")
    if not systemctl:
        return False
    _code, out, _err = module.run_command(
        [systemctl, "show", unit, "--property=MainPID", "--property=ExecMainStartTimestampMonotonic"]
    )
    state = dict(line.split("=", 1) for line in out.splitlines() if "=" in line)
    pid = state.get("MainPID", "0")
    if pid == "0":
        return False
    running = f"/proc/{pid}/exe"
    try:
        installed = os.readlink(running)
        if installed.endswith(" (deleted)"):
            installed = installed[: -len(" (deleted)")]
        if os.path.exists(installed) and not os.path.samefile(running, installed):
            if not filecmp.cmp(running, installed, shallow=False):
                return True
    except OSError:
        return False  # it has just ended
    if unit == "mesh-proxy":
        return False
    if module.check_mode and file.needs_restart():
        return True
    started = time.time() - time.monotonic() + int(state["ExecMainStartTimestampMonotonic"]) / 1e6
    return os.stat(file.path).st_mtime > started


def plan_services(module: AnsibleModule, config: File) -> File:
    """Return the validated service file."""
    directory = dict(scan(config.after)).get("services_dir") or "/etc/meshd/services.d"
    path, services = os.path.join(directory, "ansible.hcl"), module.params["services"]
    before = read(path)
    if services is None:
        if before:
            module.warn(f"mesh_services is not set, so the services in {path} are kept: to remove them, set it to []")
        return File(path, before, before)
    services = [with_namespace(service) for service in services]
    file = File(path, before, HEADER + render_services(services) if services else "")
    validate(module, file, VALIDATE_SERVICES)
    validate_directory(module, file)
    return file


def warn_if_shadowed(module: AnsibleModule) -> None:
    """Warn if meshd was also installed from a tarball, whose programs and units take precedence over the package's."""
    package, tarball = "/usr/bin/meshd", "/usr/local/bin/meshd"
    if os.path.exists(package) and os.path.exists(tarball) and not filecmp.cmp(package, tarball):
        module.warn(
            f"{tarball} differs from the installed package, so upgrades may have no effect: remove the mesh programs "
            "from /usr/local/bin and their units from /etc/systemd/system"
        )


def configure(module: AnsibleModule) -> dict[str, Any]:
    """Validate all files, and then write them."""
    program = module.params["program"]
    secrets = {name: "" if text is None else str(text) for name, text in module.params["secrets"].items()}
    empty = [name for name, text in secrets.items() if not text.strip()]
    if empty and not module.check_mode:  # in check mode, earlier tasks don't generate secrets
        raise UnsafeChange(f"the secret for {empty[0]} is empty: check the variable that provides it")
    path = f"/etc/meshd/{program}.hcl"
    text, kept = next_text(path, module.params["settings"], module.params["prune"])
    config = File(path, read(path), text)
    if kept and text.startswith(HEADER):
        module.warn(
            f"mesh_{program}_settings is not set, so {path} keeps {', '.join(kept)}: to remove them, set it to {{}}"
        )
    validate(module, config, ["meshd", program, "--check-config", "--config"])
    if program == "server":
        check_server(config.before, config.after, secrets)
    services = [plan_services(module, config)] if program == "agent" else []

    # The secrets come first: the program can't start without them.
    user = "meshd" if program == "server" else "root"
    changed = [put_secret(module, name, text, user) for name, text in secrets.items()]
    changed += [put(module, file) for file in [config, *services]]
    return {
        "changed": any(changed),
        "outdated": [unit for unit in UNITS[program] if is_outdated(module, unit, config)],
        "previous_services": [name for file in services for name in service_names(file.before)],
        "diff": [
            {"before_header": file.path, "after_header": file.path, "before": file.before, "after": file.after}
            for file in [config, *services]
            if file.before != file.after
        ],
    }


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "program": {"type": "str", "choices": ["server", "agent"], "required": True},
            "settings": {"type": "dict", "required": True},
            "prune": {"type": "bool", "default": True},
            "services": {"type": "list", "elements": "dict"},
            "secrets": {"type": "dict", "default": {}, "no_log": True},
        },
        supports_check_mode=True,
    )
    installed = module.get_bin_path("meshd") is not None
    if not installed and not module.check_mode:
        module.fail_json(msg="meshd is not installed: install it first, or set mesh_package or mesh_version")
    warn_if_shadowed(module)
    try:
        module.exit_json(installed=installed, **configure(module))
    except UnsafeChange as err:
        module.fail_json(msg=str(err))
    except PermissionError as err:
        module.fail_json(msg=f"{err}; run the task with become: true")


if __name__ == "__main__":
    main()
