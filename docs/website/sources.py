"""Turns the repository's files into the input of Sphinx.

The site holds everything that links lead to from `README.md`, each at its path in the repository. A source file or folder `a/b` gets a
page `a/b.md`. Sphinx resolves a link to `a/b` to that page, so no link is rewritten.
"""

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import takewhile
from os.path import normpath
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from markdown_it import MarkdownIt
from markdown_it.token import Token
from pygments.lexers import find_lexer_class_for_filename

from docs.website.links import HtmlLinks

HOME = Path("README.md")
INDEX = Path("docs/README.md")
IMAGE_SUFFIXES = frozenset({".gif", ".jpg", ".png", ".svg", ".webp"})
LISTING_BYTES_MAX = 40_000
"""A larger source file is only offered for download. Such files are generated data, and highlighting them takes seconds."""
NOT_SEARCHED = "---\nno-search: true\n---\n"
"""Front matter that keeps a page out of the search results."""

_PARSER = MarkdownIt("commonmark").enable("table")


@dataclass(slots=True)
class SiteSources:
    """The contents of the site. All paths are relative to the top of the repository."""

    pages: dict[Path, str]
    """The Markdown text of each page."""
    assets: set[Path]
    """The images and source files, which the site serves unchanged."""


def collect_sources(top: Path) -> SiteSources:
    """Returns what is reachable from the README of the repository at `top`, with the navigation added.

    A link to a file that is missing, or that git ignores, gets no target, so Sphinx reports it.
    """
    files = _project_files(top)
    folders = {folder for file in files for folder in file.parents[:-1]}
    sources = SiteSources({}, set())
    queue = [HOME, INDEX]
    for path in queue:
        page = path.parent / f"{path.name}.md"
        if path in folders:
            text = _folder_page(path, sorted(file for file in files if path in file.parents))
        elif path not in files:
            continue
        elif path.suffix == ".md":
            page, text = path, (top / path).read_text()
        else:
            sources.assets.add(path)
            if path.suffix in IMAGE_SUFFIXES:
                continue
            text = _file_page(path, (top / path).read_bytes())
        sources.pages[page] = text
        targets = {target for token in _PARSER.parse(text) for _, target in _links(page, token)}
        queue += sorted(targets.difference(queue))
    _add_navigation(sources.pages)
    return sources


def _project_files(top: Path) -> set[Path]:
    """Returns the files below `top` that git does not ignore, committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=top, text=True).split("\0")
    return {Path(name) for name in names if (top / name).is_file()}


def _links(page: Path, block: Token) -> Iterator[tuple[str, Path]]:
    """Yields the text and target of each link or image in one block of a page that leads to a file or folder."""
    tokens = block.children or [block]
    for position, token in enumerate(tokens):
        text, urls = "", []
        if token.type == "link_open":
            words = takewhile(lambda each: each.type != "link_close", tokens[position:])
            text, urls = "".join(word.content for word in words), [str(token.attrs["href"])]
        elif token.type == "image":
            urls = [str(token.attrs["src"])]
        elif token.type in ("html_block", "html_inline"):
            urls = HtmlLinks(token.content).resources
        for url in map(urlsplit, urls):
            if url.path and not url.scheme:
                yield text, Path(normpath(page.parent / unquote(url.path)))


def _folder_page(folder: Path, files: list[Path]) -> str:
    """Returns a page that links to the given files of a folder."""
    items = [f"- [`{file.relative_to(folder)}`]({quote(str(file.relative_to(folder.parent)))})\n" for file in files]
    return f"{NOT_SEARCHED}# `{folder}/`\n\n{''.join(items)}"


def _file_page(file: Path, content: bytes) -> str:
    """Returns a page that offers a source file for download, and shows it if it is a short text."""
    page = f'{NOT_SEARCHED}# `{file}`\n\n<a href="{quote(file.name)}" download>Download this file</a>\n'
    if len(content) > LISTING_BYTES_MAX or b"\0" in content:
        return page
    text = content.decode(errors="replace").rstrip()
    fence = "```" + max(re.findall("`*", text))
    return f"{page}\n{fence}{_language(file)}\n{text}\n{fence}\n"


def _language(file: Path) -> str:
    """Returns the name of the syntax highlighter for a source file."""
    lexer = find_lexer_class_for_filename(file.name)
    return lexer.aliases[0] if lexer else "text"


def _add_navigation(pages: dict[Path, str]) -> None:
    """Appends the directives from which Sphinx builds the sidebar.

    Each section of `docs/README.md` becomes a page, under which the theme folds the section's documents. Those of the
    first section stay unfolded. A listed README gets the unlisted pages of its folder as its children.
    """
    groups = _sections(INDEX, pages)
    listed = {HOME, INDEX}.union(*groups.values())
    top = {HOME: "Introduction"}
    for position, (heading, entries) in enumerate(groups.items()):
        if position == 0:
            top |= entries
        else:
            group = INDEX.with_name("-".join(["section", *re.findall(r"\w+", heading.lower())]) + ".md")
            rows = pages[INDEX].partition(f"| **{heading}** | |\n")[2].partition("| **")[0]
            table = f"\n| Page | Topics |\n|---|---|\n{rows}"
            pages[group], top[group] = f"{NOT_SEARCHED}# {heading}\n{table}{_toctree(entries)}", heading
        for readme in (page for page in entries if page.name == "README.md"):
            children = {
                page: title
                for section in _sections(readme, pages).values()
                for page, title in section.items()
                if page.parent == readme.parent and page not in listed
            }
            pages[readme] += _toctree(children)
    pages[HOME] += _toctree(top | {INDEX: "All documentation"})


def _sections(index: Path, pages: dict[Path, str]) -> dict[str, dict[Path, str]]:
    """Returns, by section, the pages that the first column of an index's tables links to, each with its link text.

    A row whose first cell is only bold text begins a section of that name.
    """
    sections: dict[str, dict[Path, str]] = {}
    heading = ""
    tokens = _PARSER.parse(pages[index])
    for position, token in enumerate(tokens):
        if token.type == "tr_open":
            cell = tokens[position + 2]
            if bold := re.fullmatch(r"\*\*([^*[]+)\*\*", cell.content):
                heading = bold[1]
            for title, page in _links(index, cell):
                if page in pages:
                    sections.setdefault(heading, {})[page] = title
    return sections


def _toctree(entries: dict[Path, str]) -> str:
    """Returns the directive that puts pages, each with its title, into the sidebar."""
    lines = "".join(f"{title} <{'self' if page == HOME else f'/{page}'}>\n" for page, title in entries.items())
    return f"\n```{{toctree}}\n:hidden:\n\n{lines}```\n" if entries else ""
