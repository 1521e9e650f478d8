"""A Sphinx extension that adds to the search index what `search_ranking.js` ranks first."""

import re
from os.path import normpath
from pathlib import Path

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

from docs.website.sources import INDEX

REFERENCES = ("docs/reference/settings-reference", "docs/reference/metrics-and-events")
"""The pages whose tables define a name in each row."""


def setup(app: Sphinx) -> None:
    """Registers the extension."""
    app.connect("doctree-read", _add_entries)


def _add_entries(app: Sphinx, page: nodes.document) -> None:
    """Indexes the topics that `docs/README.md` lists for a page, and the rows of a reference, which get anchors."""
    name = app.env.docname
    rows = re.findall(r"(?m)^\| \[.+?\]\((.+?)\.md\) \| (.+) \|$", Path(app.srcdir, INDEX).read_text())
    entries = [(topics, "") for link, topics in rows if normpath(INDEX.parent / link) == name]
    for row in page.findall(nodes.row) if name in REFERENCES else ():
        if isinstance(row.parent, nodes.tbody):
            defined = row[0].astext()
            row["ids"].append(nodes.make_id(f"ref-{defined}"))
            entries.append((defined, row["ids"][0]))
    page += addnodes.index(entries=[("single", text, anchor, "main", None) for text, anchor in entries])
