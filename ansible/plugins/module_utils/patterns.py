# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Read service names, and match them against a node's patterns."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any


def with_namespace(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy in which a name such as shop/api is split into namespace and name, unless the two conflict."""
    namespace, slash, name = str(fields.get("name", "")).partition("/")
    if namespace and slash and "/" not in name and fields.get("namespace", namespace) == namespace:
        return {**fields, "namespace": namespace, "name": name}
    return dict(fields)


def uncovered(services: list[str], patterns: list[str]) -> list[str]:
    """Return the services that no pattern covers."""

    def qualified(name: str) -> str:
        return name if "/" in name or name == "*" else "default/" + name

    return [name for name in services if not any(fnmatchcase(qualified(name), qualified(one)) for one in patterns)]
