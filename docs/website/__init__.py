"""The documentation site, which `make site` builds with Sphinx from the repository's Markdown files.

The documents contain no syntax of Sphinx, so they read the same on GitHub. The site needs neither a network nor the repository.

- `sources` collects the documents and the files that they link to, and derives the navigation from `docs/README.md`.
- `conf` holds the settings of Sphinx.
- `search_entries` and `search_ranking.js` decide what a search finds first.
- `links` checks the links of the finished pages.
- `__main__` runs these steps.
"""
