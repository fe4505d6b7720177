# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Match services against a node's patterns."""

from __future__ import annotations

from fnmatch import fnmatchcase


def uncovered(services: list[str], patterns: list[str]) -> list[str]:
    """Return the services that no pattern covers."""

    def qualified(name: str) -> str:
        return name if "/" in name or name == "*" else "default/" + name

    return [name for name in services if not any(fnmatchcase(qualified(name), qualified(one)) for one in patterns)]
