"""The documentation site has everything that the documents link to, and a dead link fails its build."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from docs.website.links import link_problems
from docs.website.sources import HOME, INDEX, collect_sources

TOP = Path(__file__).parents[3]
FILES = {
    "README.md": '# Home\n\n[Deploy](deploy/) <img src="logo.svg"> `[no link](unlinked.md)`\n',
    "docs/README.md": "# Documents\n\n| page |\n|---|\n| **Using** |\n| [Guide](../guide.md) |\n",
    "guide.md": "# Guide\n\n## It's 100 % `safe`\n\n[Here](#its-100--safe), [a file](deploy/run.sh).\n",
    "deploy/run.sh": "cat <<'END'\n```\n[no link](../unlinked.md)\nEND\n",
    "deploy/secret.key": "",
    ".gitignore": "*.key\n",
    "logo.svg": "<svg/>",
    "unlinked.md": "# Unlinked\n",
}


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """A git repository with a few documents."""
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    return tmp_path


def test_the_site_holds_what_is_linked_and_nothing_that_git_ignores(repository: Path) -> None:
    """A linked folder brings its files along, but not a key that somebody has left there."""
    sources = collect_sources(repository)
    pages = {"README.md", "docs/README.md", "guide.md", "deploy.md", "deploy/run.sh.md"}
    assert pages == set(map(str, sources.pages))
    assert {"deploy/run.sh", "logo.svg"} == set(map(str, sources.assets))
    assert "\nGuide </guide.md>\n" in sources.pages[HOME]


def test_a_bold_row_of_the_index_begins_a_section(repository: Path) -> None:
    """Each section but the first gets a page, which has only its own rows."""
    names = ("First", "Second", "Third")
    for name in names:
        (repository / "docs" / f"{name}.md").write_text(f"# {name}\n")
    rows = "".join(f"| **{name}** | |\n| [{name}]({name}.md) | A topic |\n" for name in names)
    (repository / INDEX).write_text(f"# Documents\n\n| Page | Topics |\n|---|---|\n{rows}")
    pages = collect_sources(repository).pages
    assert ["First", "section-second", "section-third", "README"] == re.findall(r"</docs/(.+)\.md>", pages[HOME])
    assert ["Second"] == re.findall(r"\| \[(\w+)", pages[INDEX.with_name("section-second.md")])


@pytest.mark.parametrize(
    ("html", "problem"),
    [
        ('<a href="gone.html">', "gone.html does not exist"),
        ('<a href="page.html#gone">', "page.html#gone names no anchor"),
        ('<source srcset="gone.png 2x">', "gone.png does not exist"),
        ('<link href="//example.com/font.css">', "//example.com/font.css is loaded from another host"),
    ],
)
def test_a_bad_link_in_a_finished_page_is_named(html: str, problem: str, tmp_path: Path) -> None:
    """A link to an anchor that exists, or to another site, is not."""
    page = tmp_path / "page.html"
    page.write_text(f'<a id="top" href="#top"></a><a href="https://example.com"></a>{html}')
    assert [f"page.html: {problem}"] == link_problems(tmp_path, [page])


@pytest.mark.long
@pytest.mark.parametrize(
    "mistake",
    [
        "",
        "[page](gone.md)",
        "[heading](guide.md#gone)",
        "[heading](#gone)",
        "[file](deploy/gone.sh)",
        "![image](https://example.com/gone.png)",
    ],
)
def test_the_build_fails_only_with_a_mistake(mistake: str, repository: Path) -> None:
    """The error names the document and the link. This needs the environment that `make site` creates."""
    (repository / HOME).write_text(f"{FILES['README.md']}\n{mistake}\n")
    command = [TOP / ".venv-site/bin/python", "-m", "docs.website"]
    environment = os.environ | {"PYTHONPATH": str(TOP)}
    build = subprocess.run(command, cwd=repository, env=environment, capture_output=True, text=True, check=False)
    assert (1 if mistake else 0) == build.returncode, build.stderr
    assert bool(mistake) == bool(re.search("README.*gone", build.stderr))
