#!/usr/bin/env python3
"""Checks that every relative link and anchor in the repository's Markdown files resolves.

Usage: tests/docs/links.py [ROOT]. Prints each broken link and exits with 1 if there are any.
"""

import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

SKIPPED_DIRECTORIES = {".git", "target"}
FENCE = re.compile(r"\s*(`{3,}|~{3,})")
HEADING = re.compile(r"#{1,6}\s+(.*)")
CODE_SPAN = re.compile(r"(`+).*?\1")
LINK_TARGET = re.compile(r"\]\(([^)\s]+)[^)]*\)")


def prose_lines(page: Path) -> Iterator[tuple[int, str]]:
    """Yields the numbered lines that are outside fenced code blocks."""
    open_fence = ""
    for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), 1):
        fence = FENCE.match(line)
        if open_fence:
            if fence and fence[1].startswith(open_fence):
                open_fence = ""
        elif fence:
            open_fence = fence[1]
        else:
            yield number, line


def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the page's headings."""
    seen: Counter[str] = Counter()
    found = set()
    for _, line in prose_lines(page):
        if heading := HEADING.match(line):
            title = LINK_TARGET.sub("", heading[1]).strip().lower()
            slug = re.sub(r"[^\w\- ]", "", title).replace(" ", "-")
            found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
            seen[slug] += 1
    return found


def broken_links(page: Path) -> Iterator[str]:
    for number, line in prose_lines(page):
        for link in LINK_TARGET.findall(CODE_SPAN.sub("", line)):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = page.parent / unquote(url.path) if url.path else page
            if not target.exists():
                yield f"{page}:{number}: {link}: no such file"
            elif url.fragment and target.suffix == ".md" and unquote(url.fragment) not in anchors(target):
                yield f"{page}:{number}: {link}: no such heading"


def markdown_files(root: Path) -> Iterator[Path]:
    for directory, subdirectories, files in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name not in SKIPPED_DIRECTORIES]
        yield from (Path(directory, name) for name in files if name.endswith(".md"))


def main() -> int:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).resolve().parents[2]
    pages = sorted(markdown_files(root))
    if not pages:
        print(f"{root}: no Markdown files found")
        return 1
    problems = [problem for page in pages for problem in broken_links(page)]
    print(*problems, f"{len(pages)} pages checked, {len(problems)} broken links", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
