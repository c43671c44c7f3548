"""MkDocs hooks that make links out of docs/ work on the site as they do in the repository.

The pages in `OUTSIDE` join the site. A link to a source file becomes plain text, because the site has no
sources. A link to a missing file stays, so that MkDocs reports it.
"""

import posixpath
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).resolve().parents[1]
OUTSIDE: Final = (
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
)
RELATIVE_LINK: Final = re.compile(r"\[([^\]]*)\]\(([^)\s#:]+)(#[^)\s]*)?\)")


def on_files(files: Files, *, config: MkDocsConfig) -> Files:
    """Add the pages and pictures that are outside docs/."""
    for pattern in OUTSIDE:
        for path in ROOT.glob(pattern):
            name = path.relative_to(ROOT).as_posix()
            files.append(File.generated(config, name, abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, *, page: Page, files: Files, **_: object) -> str:
    """Translate relative links from paths in the repository to paths on the site."""

    def translate(link: re.Match[str]) -> str:
        text, path, anchor = link.groups("")
        target = (Path(page.file.abs_src_path).parent / path).resolve()
        if not target.exists():
            return link[0]
        name = target.relative_to(ROOT).as_posix().removeprefix("docs/")
        if name not in files.src_uris:
            return text
        return f"[{text}]({posixpath.relpath(name, Path(page.file.src_uri).parent)}{anchor})"

    return RELATIVE_LINK.sub(translate, markdown)
