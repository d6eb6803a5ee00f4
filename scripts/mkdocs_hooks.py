"""Adds the pages at the top of the repository to the site; README.md becomes its index."""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add them next to the pages in docs/, with their links adjusted."""
    for path in Path(config.docs_dir).parent.glob("*.md"):
        text = path.read_text().replace("](docs/", "](")
        files.append(File.generated(config, path.name, content=text))
    return files
