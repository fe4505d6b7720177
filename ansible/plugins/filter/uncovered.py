# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Compare a host's services with the patterns of its node."""

from __future__ import annotations

DOCUMENTATION = r"""
name: uncovered
short_description: Find the services that a node is not allowed to run
version_added: "1.0.0"
author: The meshd authors (@meshd)
description:
  - Returns the services that match none of a node's patterns. For internal use by the roles.
positional: patterns
options:
  _input:
    description: Service names, such as C(web) or C(batch/cron).
    type: list
    elements: str
    required: true
  patterns:
    description: The services that the node is allowed to run, such as C(web), C(batch/*) or C(*).
    type: list
    elements: str
    required: true
"""

EXAMPLES = r"""
# ["web"]
missing: "{{ ['web', 'batch/cron'] | meshd.mesh.uncovered(['batch/*']) }}"
"""

RETURN = r"""
_value:
  description: The services that no pattern covers.
  type: list
  elements: str
"""

from typing import Any, Callable

from ansible_collections.meshd.mesh.plugins.module_utils.patterns import uncovered


class FilterModule:
    """The filters of this file."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by their names."""
        return {"uncovered": uncovered}
