"""Builds the site of the repository in the current directory into `build/site`. Every warning and dead link fails the build."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from docs.website.links import link_problems
from docs.website.sources import IMAGE_SUFFIXES, SiteSources, collect_sources

SITE = Path("build/site")


def main() -> None:
    """Replaces the site, and exits with an error if it has a problem."""
    sources = collect_sources(Path())
    shutil.rmtree(SITE, ignore_errors=True)
    with tempfile.TemporaryDirectory() as scratch:
        _run_sphinx(sources, Path(scratch))
    shutil.copy(SITE / "README.html", SITE / "index.html")
    pages = sorted(SITE.rglob("*.html"))
    for asset in sources.assets:
        _write(SITE / asset, asset.read_bytes())
    if problems := link_problems(SITE, pages):
        sys.exit("\n".join(problems))
    print(f"site: {len(sources.pages)} pages; open {SITE / 'index.html'}")


def _run_sphinx(sources: SiteSources, scratch: Path) -> None:
    """Writes the pages and images to `scratch`, and renders them. Exits with the warnings of Sphinx if there are any."""
    for page, text in sources.pages.items():
        _write(scratch / page, text.encode())
    for asset in sources.assets:
        if asset.suffix in IMAGE_SUFFIXES:
            _write(scratch / asset, asset.read_bytes())
    options = [f"--conf-dir={Path(__file__).parent}", f"--doctree-dir={scratch / '.doctrees'}"]
    command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", *options, str(scratch), str(SITE)]
    sphinx = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
    if sphinx.returncode:
        sys.exit(sphinx.stderr.replace(f"{scratch}/", ""))


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


if __name__ == "__main__":
    main()
