# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Decide whether new settings can safely replace an existing server.hcl or agent.hcl."""

from __future__ import annotations

import os
from typing import Any

from .hcl import read, render, scan

HEADER = "# Ansible writes this file: changes by hand are lost.\n"
SERVER_DATA = "/var/lib/meshd/server"


class UnsafeChange(Exception):
    """A change that would lose settings or data."""


def next_text(path: str, settings: dict[str, Any], prune: bool) -> tuple[str, list[str]]:
    """Return the file's next content, and the settings that it keeps although they weren't given."""
    before, text = read(path), HEADER + render(settings)
    ours = before.startswith(HEADER)
    if ours and prune:
        return text, []
    old, new = dict(scan(before)), dict(scan(text))
    lost = [name for name in old if name not in new and not is_null(settings, name)]
    lost = [name for name in lost if not any(name.startswith(block + ".") for block in lost)]
    if not lost:
        return text, []
    if not prune and new.items() <= old.items() and not any(is_null(settings, name) for name in old):
        return before, lost
    variable = f"mesh_{os.path.basename(path).partition('.')[0]}_settings"
    cause = f"{variable} is not set" if ours else "Ansible did not write it"
    raise UnsafeChange(
        f"cannot replace {path}: {cause}, and these settings would be lost: {', '.join(lost)}. "
        f"Add them to {variable}, with the value null for any that you want to remove"
    )


def is_null(settings: Any, path: str) -> bool:
    """Report whether a setting, or a block that contains it, is explicitly null."""
    for name in path.split("."):
        if not isinstance(settings, dict) or name not in settings:
            return False
        settings = settings[name]
        if settings is None:
            return True
    return False


def check_server(before: str, after: str, secrets: dict[str, str]) -> None:
    """Reject a change after which a server could no longer open its data."""
    old, new = dict(scan(before)), dict(scan(after))
    old_data, new_data = (one.get("data_dir") or SERVER_DATA for one in (old, new))
    if not old or not has_files(old_data):
        return
    if old.get("trust_domain") not in (None, new.get("trust_domain")):
        raise UnsafeChange(
            f"the trust domain can't be changed: this server belongs to {old['trust_domain']}, but the new settings "
            f"have {new.get('trust_domain')}. To create a new mesh instead, delete {old_data}"
        )
    if not has_files(new_data):
        raise UnsafeChange(
            f"cannot change data_dir to {new_data}: the server would start without its data, which is in {old_data}. "
            "Correct data_dir, or stop the server and move the directory first"
        )
    # Unlike the server's API, this file is available during an outage of the store.
    store_file = new_data + "/external-store"
    store = read(store_file).strip()
    if f"store.{store}" in old and f"store.{store}" not in new:
        raise UnsafeChange(
            f"cannot remove the store {store}: it has the mesh's state, so the server would not start. Set mesh_store "
            f"to {store} until you have migrated. If the state moved while this server was down, delete {store_file}"
        )
    old_file = old.get("cluster_key_file") or old_data + "/cluster.key"
    new_file = new.get("cluster_key_file") or new_data + "/cluster.key"
    new_keys = secrets.get(new_file) or read(new_file)
    if old_file != new_file and any(key not in new_keys for key in read(old_file).split()):
        raise UnsafeChange(
            f"cannot change cluster_key_file to {new_file}: it lacks the key that decrypts this server's data. "
            f"Set cluster_key_file to {old_file}, or copy that file first"
        )


def has_files(directory: str) -> bool:
    """Report whether a directory exists and is not empty."""
    return os.path.isdir(directory) and bool(os.listdir(directory))
