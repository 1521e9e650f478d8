"""Checks the links of the finished site. This covers raw HTML and the theme, which Sphinx does not check."""

from html.parser import HTMLParser
from os.path import normpath
from pathlib import Path
from urllib.parse import unquote, urlsplit


class HtmlLinks(HTMLParser):
    """The URLs and anchors in a piece of HTML."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        """The names that a link may give after `#`."""
        self.links: list[str] = []
        """The URLs that a reader can click."""
        self.resources: list[str] = []
        """The URLs that a browser loads by itself, such as images, scripts and style sheets."""
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if not value:
                continue
            if name == "id" or (tag, name) == ("a", "name"):
                self.anchors.add(value)
            elif name in ("href", "src"):
                (self.links if tag == "a" else self.resources).append(value)
            elif name == "srcset":
                self.resources += [candidate.split()[0] for candidate in value.split(",")]


def link_problems(site: Path, pages: list[Path]) -> list[str]:
    """Returns a message for each dead link, missing anchor and resource from another host in the given pages of a site.

    Links to other sites are not followed, so the result does not depend on a network.
    """
    files = {path for path in site.rglob("*") if path.is_file()}
    parsed = {page: HtmlLinks(page.read_text()) for page in pages}
    problems = []
    for page, html in parsed.items():
        for link in sorted({*html.links, *html.resources}):
            url = urlsplit(link)
            target = Path(normpath(page.parent / unquote(url.path))) if url.path else page
            if url.scheme or url.netloc:
                if url.netloc and link in html.resources:
                    problems.append(f"{page.relative_to(site)}: {link} is loaded from another host")
            elif target not in files:
                problems.append(f"{page.relative_to(site)}: {link} does not exist")
            elif url.fragment and target in parsed and unquote(url.fragment) not in parsed[target].anchors:
                problems.append(f"{page.relative_to(site)}: {link} names no anchor")
    return problems
