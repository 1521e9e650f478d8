"""The settings of Sphinx, which reads this module by its name."""

import runpy
from pathlib import Path

_PACKAGE = Path(__file__).parents[2] / "raftcache"

project = "raftcache"
release = runpy.run_path(str(_PACKAGE / "version.py"))["VERSION"]
root_doc = "README"
extensions = ["myst_parser", "sphinx_copybutton", "docs.website.search_entries"]
suppress_warnings = [
    "toc.not_included",  # Source files and examples are reached by links, and are not in the sidebar.
    "misc.highlighting_failure",  # A template or an excerpt need not be valid in its language.
    "myst.strikethrough",  # It works only in HTML, which is the only output.
]

# These settings make the Markdown mean what it means on GitHub.
myst_enable_extensions = ["linkify", "strikethrough", "tasklist"]
myst_disable_syntax = ["myst_block_break", "myst_line_comment", "myst_role", "myst_target"]
myst_linkify_fuzzy_links = False
myst_heading_anchors = 6
smartquotes = False
highlight_language = "none"

myst_enable_checkboxes = True
html_theme = "furo"
html_title = f"{project} {release}"
html_logo = html_favicon = str(_PACKAGE / "server/http/console/static/icon.svg")
html_static_path = ["static"]
html_css_files = ["site.css"]
html_search_scorer = str(Path(__file__).with_name("search_ranking.js"))
html_copy_source = html_show_copyright = html_use_index = False
pygments_dark_style = "github-dark"
html_theme_options = {
    "top_of_page_buttons": [],
    "light_css_variables": {f"color-brand-{role}": "#1c63b7" for role in ("primary", "content", "visited")},
    "dark_css_variables": {f"color-brand-{role}": "#6cb0f5" for role in ("primary", "content", "visited")},
}
