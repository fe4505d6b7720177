# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Find variables whose names are close to the roles' variables."""

from __future__ import annotations

DOCUMENTATION = r"""
name: misspelled
short_description: Find misspelled role variables
version_added: "1.0.0"
author: The meshd authors (@meshd)
description:
  - Returns a message for each name that is similar to one of the roles' variables. For internal use by the roles.
options:
  _input:
    description: Variable names.
    type: list
    elements: str
    required: true
"""

EXAMPLES = r"""
# ["The roles have no variable mesh_servcies. Did you mean mesh_services?"]
problems: "{{ ['mesh_servcies'] | meshd.mesh.misspelled }}"
"""

RETURN = r"""
_value:
  description: The messages.
  type: list
  elements: str
"""

import difflib
import re
from pathlib import Path
from typing import Any, Callable

PREFIX = "mesh_"

# These are not role arguments. The server role reads the first from each host, and the inventory plugin sets the rest.
OTHERS = [
    "mesh_address",
    "mesh_state",
    "mesh_labels",
    "mesh_agent_version",
    "mesh_drained",
    "mesh_instances",
    "mesh_allowed_services",
]


def misspelled(names: list[str]) -> list[str]:
    """Return a message for each name that resembles a variable without being one."""
    known = list(OTHERS)
    for spec in Path(__file__).parents[2].glob("roles/*/meta/argument_specs.yml"):
        known += re.findall(r"^ +(mesh_\w+):$", spec.read_text(encoding="utf-8"), re.MULTILINE)
    # The shared prefix would make short names look alike.
    stems = [name.removeprefix(PREFIX) for name in known]
    return [
        f"The roles have no variable {name}. Did you mean {PREFIX}{near}?"
        for name in sorted(names)
        if name not in known and not name.startswith(PREFIX + "_")
        for near in difflib.get_close_matches(name.partition("_")[2], stems, n=1, cutoff=0.85)
    ]


class FilterModule:
    """The filters of this file."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by their names."""
        return {"misspelled": misspelled}
