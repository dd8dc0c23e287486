"""MkDocs hooks for links between docs/ and the rest of the repository, which MkDocs does not see.

The Markdown files outside docs/ become pages, so that their links and anchors are checked too. A link to any other file of
the repository must resolve, and appears on the site as plain text.

The pages under `extra.redirects` in mkdocs.yml become redirects.
"""

import logging
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
OUTSIDE = {
    ROOT / name: DOCS / "repository" / name
    for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "benchmarks/README.md")
}
"""Each file outside docs/, and its place on the site."""
RELATIVE_LINK = re.compile(r"\[([^\[\]]*)\]\((?!\w+:)([^)#\s]+)(#[^)]*)?\)")
REDIRECT = """<!doctype html>
<meta charset="utf-8">
<title>Redirect</title>
<script>location.replace("{page}" + (location.hash || "{anchor}"))</script>
<a href="{page}{anchor}">This page has moved.</a>
"""
"""A script, because a refresh tag would drop the anchor of the visitor's link."""

logger = logging.getLogger("mkdocs.hooks.links")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    for source, place in OUTSIDE.items():
        files.append(File.generated(config, str(place.relative_to(DOCS)), abs_src_path=str(source)))
    for old, new in config.extra["redirects"].items():
        path, mark, anchor = new.partition("#")
        page = os.path.relpath(Path(path).with_suffix(".html"), Path(old).parent)
        content = REDIRECT.format(page=page, anchor=mark + anchor)
        files.append(File.generated(config, str(Path(old).with_suffix(".html")), content=content))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    source = Path(str(page.file.abs_src_path)).resolve()

    def rewrite(link: re.Match[str]) -> str:
        text, path, anchor = link.groups("")
        target = (source.parent / path).resolve()
        if not target.exists():
            logger.warning("%s links to %s, which does not exist", source.relative_to(ROOT), path)
            return text
        target = OUTSIDE.get(target, target)
        if not target.is_relative_to(DOCS):
            return text
        return f"[{text}]({os.path.relpath(target, OUTSIDE.get(source, source).parent)}{anchor})"

    return RELATIVE_LINK.sub(rewrite, markdown)
