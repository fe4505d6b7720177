"""Builds docs/ as a static site. Run it with `make site`.

The pages are written for GitHub, so Zensical gets a staged copy in its own dialect, with links that work on the site.
The navigation comes from the headings and lists of docs/README.md.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
DOCS = ROOT / "docs"
REPOSITORY = "https://github.com/meshd/meshd"

# Matches code too, so that text in code that looks like a link is skipped.
CODE_OR_LINK = re.compile(r"(?P<ticks>`+).*?(?P=ticks)|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.DOTALL)
FENCE = re.compile(r" *```+\w*")
LIST_MARKER = re.compile(r"([-*]|\d+\.) ")
INDEX_HEADING = re.compile(r"(##+) (.+)")
INDEX_ITEM = re.compile(r"- \[(.+?)\]\((.+?)\)")

type Navigation = list[dict[str, str | Navigation]]


def rewrite_links(page: Path, ref: str) -> str:
    """Returns the text of a page, with links to anything but pages and images pointing to the repository at ref."""

    def rewrite(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]

        target = (page.parent / match["path"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{page.relative_to(ROOT)}: broken link to {match['path']}")
        if target.is_relative_to(DOCS) and target.suffix in (".md", ".png", ".svg", ".webp"):
            return match[0]

        view = "tree" if target.is_dir() else "blob"
        return f"]({REPOSITORY}/{view}/{ref}/{target.relative_to(ROOT)}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewrite, page.read_text())


def convert_dialect(text: str) -> str:
    """Converts GitHub's Markdown to Python-Markdown, which has different rules for fences, lists and tables."""
    lines = []
    in_code = False
    padding = ""  # brings the content of the current list item to four spaces

    for line in text.splitlines():
        if not in_code and (marker := LIST_MARKER.match(line)):
            lines.append("")
            padding = " " * (4 - marker.end())
        elif line.startswith(" "):
            line = padding + line
        elif line and not in_code:
            padding = ""

        if fence := FENCE.match(line):
            # Only the language may follow the backticks. Further words are for the documentation tests.
            line = fence[0]
            in_code = not in_code
        elif not in_code and line.startswith("|"):
            line = re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), line)

        lines.append(line)

    return "\n".join(lines) + "\n"


def navigation(index: str) -> Navigation:
    """Returns a section for each heading of the index, with the page that starts each list item."""
    top: Navigation = [{"Home": "README.md"}]
    sections = [top]

    for line in index.splitlines():
        if heading := INDEX_HEADING.match(line):
            depth = len(heading[1]) - 1
            section: Navigation = []
            sections[depth - 1].append({heading[2]: section})
            sections[depth:] = [section]
        elif item := INDEX_ITEM.match(line):
            sections[-1].append({item[1].replace("`", ""): item[2]})

    return [*top, {"GitHub": REPOSITORY}]


def stage(directory: Path, mermaid: Path, ref: str) -> None:
    """Writes the pages, Mermaid and Zensical's settings to directory."""
    docs = directory / "docs"
    DOCS.copy(docs)
    mermaid.copy(docs / "mermaid.js")

    for page in DOCS.rglob("*.md"):
        text = convert_dialect(rewrite_links(page, ref))
        if "```mermaid" in text:
            # Unless Mermaid is already loaded, the theme fetches it from a CDN.
            script = (DOCS / "mermaid.js").relative_to(page.parent, walk_up=True)
            text += f'\n<script src="{script}"></script>\n'
        (docs / page.relative_to(DOCS)).write_text(text)

    settings = (HERE / "zensical.yml").read_text()
    nav = navigation(rewrite_links(DOCS / "README.md", ref))
    (directory / "zensical.yml").write_text(f"{settings}\nnav: {json.dumps(nav)}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mermaid", type=Path, required=True, help="Mermaid's browser bundle")
    parser.add_argument("--ref", default="main", help="the branch or tag for links to the repository")
    parser.add_argument("output", type=Path, help="the directory to create")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        stage(directory, args.mermaid, args.ref)

        command = [sys.executable, "-m", "zensical", "build", "--strict", "--config-file", "zensical.yml"]
        status = subprocess.call(command, cwd=directory)
        if status != 0:
            sys.exit(status)

        shutil.copytree(directory / "site", args.output)


if __name__ == "__main__":
    main()
