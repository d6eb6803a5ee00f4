"""MkDocs hooks: add the repository's top-level pages to the site, and rank pages in its search."""

from fnmatch import fnmatch
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

# The search is for operators, so guides rank first. The first pattern that matches a page gives
# the factor for its score, and 0 leaves the page out of the index.
SEARCH_WEIGHTS = {
    "internals/attacks.md": 0.1,
    "internals/benchmarks.md": 0.1,
    "internals/*": 0,
    "adr/*": 0,
    "CHANGELOG.md": 0,
    "CONTRIBUTING.md": 0,
    # The other generated pages have many short headings, which would outscore any guide.
    "reference/ansible.md": 0.15,
    "reference/api.md": 0.15,
    "reference/cli.md": 0.15,
    "reference/configuration.md": 0.15,
    "reference/metrics.md": 0.15,
    "reference/*": 0.5,
    "*": 1,
}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the top-level pages beside those in docs/. README.md becomes the site's index."""
    for path in Path(config.docs_dir).parent.glob("*.md"):
        text = path.read_text().replace("](docs/", "](")
        files.append(File.generated(config, path.name, content=text))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Set the page's weight in the search, as its front matter would."""
    path = page.file.src_uri
    weight = next(value for pattern, value in SEARCH_WEIGHTS.items() if fnmatch(path, pattern))
    page.meta["search"] = {"boost": weight} if weight else {"exclude": True}
    return markdown
