#!/usr/bin/env python3
"""Builds the tarball of the collection, without Ansible.

    build.py VERSION DIR      VERSION as cmd/packaging/version.sh prints it

The same files give the same bytes. SOURCE_DATE_EPOCH sets their time.
"""

import gzip
import hashlib
import io
import json
import os
import re
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent
# Of what is here, this is for developers only. galaxy.yml becomes MANIFEST.json.
LEFT_OUT = {"build.py", "galaxy.yml", "ruff.toml", "__pycache__"}
SEMVER = re.compile(r"\d+\.\d+\.\d+(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?")


def semver(version: str) -> str:
    """Return a version as Ansible Galaxy wants it."""
    version = version.removeprefix("v")
    if not SEMVER.fullmatch(version):
        raise SystemExit(f"build.py: invalid version {version!r}: expected a version such as 1.2.0")
    return version


def metadata(text: str) -> dict[str, object]:
    """Read galaxy.yml, which has only texts, lists of texts, and {}."""
    found: dict[str, object] = {}
    items: list[str] = []
    for line in text.splitlines():
        if not line.strip() or line.startswith(("#", "---")):
            continue
        if line.startswith("  - "):
            items.append(line[4:].strip())
            continue
        name, colon, value = line.partition(":")
        if not colon or name != name.strip():
            raise SystemExit(f"build.py: cannot parse this line of galaxy.yml: {line}")
        value = value.strip()
        if value == "":
            items = []
            found[name] = items
        else:
            found[name] = {} if value == "{}" else value
    return found


def entry(name: str, data: bytes | None) -> dict[str, object]:
    """Return the row of a file in the lists of a collection, or of a folder."""
    return {
        "name": name,
        "ftype": "dir" if data is None else "file",
        "chksum_type": None if data is None else "sha256",
        "chksum_sha256": None if data is None else hashlib.sha256(data).hexdigest(),
        "format": 1,
    }


def contents() -> dict[str, bytes | None]:
    """Return all files, and the folders as None."""
    found: dict[str, bytes | None] = {".": None, "LICENSE": (ROOT.parent / "LICENSE").read_bytes()}
    for path in ROOT.rglob("*"):
        parts = path.relative_to(ROOT).parts
        if not any(part in LEFT_OUT or part.startswith(".") for part in parts):
            found["/".join(parts)] = None if path.is_dir() else path.read_bytes()
    return dict(sorted(found.items()))


def build(version: str, folder: Path) -> Path:
    """Write the tarball, and return its path."""
    info = {**metadata((ROOT / "galaxy.yml").read_text()), "version": semver(version)}
    info["license_file"] = None
    files = contents()
    listed = json.dumps({"files": [entry(*row) for row in files.items()], "format": 1}, indent=1).encode()
    manifest = {"collection_info": info, "file_manifest_file": entry("FILES.json", listed), "format": 1}
    files = {"MANIFEST.json": json.dumps(manifest, indent=1).encode(), "FILES.json": listed, **files}

    folder.mkdir(parents=True, exist_ok=True)
    out = folder / f"{info['namespace']}-{info['name']}-{info['version']}.tar.gz"
    with open(out, "wb") as raw, gzip.GzipFile("", "wb", 9, raw, mtime=0) as packed:
        with tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar:
            for name, data in files.items():
                if name == ".":
                    continue
                member = tarfile.TarInfo(name)
                member.mtime = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
                member.mode = 0o644
                if data is None:
                    member.type, member.mode = tarfile.DIRTYPE, 0o755
                else:
                    member.size = len(data)
                tar.addfile(member, io.BytesIO(data or b""))
    return out


if __name__ == "__main__":
    if len(sys.argv) != 3:
        raise SystemExit("usage: build.py VERSION DIR")
    print(build(sys.argv[1], Path(sys.argv[2])))
