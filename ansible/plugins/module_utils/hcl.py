# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""Write HCL, and read enough of it to tell which settings an existing file contains."""

from __future__ import annotations

import json
import re
from collections import deque
from typing import Any

from .api import decode

# Only the group is a token. The alternatives before it are comments.
TOKEN = re.compile(
    r"""\#.*|//.*|/\*[\s\S]*?\*/|("(?:\\.|[^"\\\n])*"|<<-?(\w+)\n[\s\S]*?^[ \t]*\2$|[\w.+-]+|\n|\S)""", re.MULTILINE
)


def render(settings: dict[str, Any], indent: str = "") -> str:
    """Return settings as HCL: dictionaries are blocks, everything else is an attribute."""
    lines = []
    for name, value in settings.items():
        if isinstance(value, dict):
            lines.append(f"{indent}{name} {{\n{render(value, indent + '  ')}{indent}}}\n")
        elif value is not None:
            lines.append(f"{indent}{name} = {literal(value)}\n")
    return "".join(lines)


def render_services(services: list[dict[str, Any]]) -> str:
    """Return definitions of services as HCL."""
    blocks = []
    for service in services:
        fields = [f"  {name} = {literal(value)}\n" for name, value in service.items() if name != "name"]
        blocks.append(f"service {literal(service.get('name', ''))} {{\n{''.join(fields)}}}\n")
    return "\n".join(blocks)


def literal(value: Any) -> str:
    """Return a value as HCL, which accepts JSON except for its template sequences."""
    return json.dumps(value, ensure_ascii=False).replace("${", "$${").replace("%{", "%%{")


def mark_parsed(text: str) -> str:
    """Put integers and booleans in parentheses, so that meshd rejects them where it expects a string.

    Ansible reads no as false and 010 as 8, so they may not be the text that the user typed.
    """
    return TOKEN.sub(lambda token: f"({token[0]})" if re.fullmatch(r"-?\d+|true|false", token[0]) else token[0], text)


def read(path: str) -> str:
    """Return the content of a file, or an empty string if it doesn't exist."""
    try:
        with open(path, "rb") as file:
            return decode(file.read())
    except FileNotFoundError:
        return ""


def scan(text: str) -> list[tuple[str, str]]:
    """Return the blocks and attributes of a file in order, each as a dotted path and a value.

    A block has an empty value. Strings lose their quotes, and lists lose their whitespace. This is not a validator, so
    malformed input gives a partial result.
    """
    tokens = deque(match[1] for match in TOKEN.finditer(text) if match[1])
    found: list[tuple[str, str]] = []
    blocks: list[str] = []
    names: list[str] = []
    while tokens:
        token = tokens.popleft()
        if token in ("=", ":") and tokens and tokens[0] == "{":
            continue  # an object is equivalent to a block
        if token in ("=", ":"):
            found.append((".".join(blocks + names), take_value(tokens)))
        elif token == "{":
            blocks.append(".".join(names))
            found.append((".".join(blocks), ""))
        elif token == "}":
            del blocks[-1:]
        elif token not in ("\n", ","):
            names.append(token.strip('"'))
            continue
        names = []
    return found


def take_value(tokens: deque[str]) -> str:
    """Consume the tokens of an attribute's value."""
    value, depth = "", 0
    while tokens and (depth > 0 or tokens[0] not in ("\n", ",", "}")):
        token = tokens.popleft()
        depth += (token in ("[", "{")) - (token in ("]", "}"))
        if token == "]":
            value = value.rstrip(",")
        if token != "\n":
            value += token
    return value.strip('"')


def service_names(text: str) -> list[str]:
    """Return the services that a service file defines, as NAMESPACE/NAME."""
    names = []
    for path, value in scan(text):
        parts = path.split(".")
        if len(parts) == 2:
            names.append("default/" + parts[1])
        elif parts[2:] == ["namespace"] and names and value not in ("", "null"):
            names[-1] = f"{value}/{parts[1]}"
    return names
