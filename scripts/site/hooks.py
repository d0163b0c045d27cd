"""MkDocs hooks. The site has the repository's layout and every file that the manual links to, so links work in both."""

import os
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).resolve().parents[2]
LINK = re.compile(r'(\]\(|<img src=")([^)#\s":]+)(?=[)#"])')


def on_config(config: Any) -> None:
    """The navigation follows the manual's index."""
    config.nav = [{"Overview": ["README.md", "docs/README.md"]}]
    listed = set()
    for section in (ROOT / "docs/README.md").read_text().split("\n## ")[1:]:
        linked = dict.fromkeys(os.path.normpath(f"docs/{path}") for _, path in LINK.findall(section))
        pages = [page for page in linked if page.endswith(".md") and page not in listed]
        listed.update(pages)
        config.nav.append({section.partition("\n")[0]: pages})


def on_files(files: Files, config: Any) -> Files:
    site = Files(file for file in files if file.src_dir != config.docs_dir)
    pending = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    while pending:
        source = pending.pop()
        address = str(page_of(source).relative_to(ROOT))
        if site.get_file_from_path(address) is None:
            content = with_site_links(markdown_of(source), page_of(source), pending) if address.endswith(".md") else source.read_bytes()
            site.append(File.generated(config, address, content=content, inclusion=InclusionLevel.NOT_IN_NAV))
    return site


def page_of(source: Path) -> Path:
    if source.is_dir():
        return source / "README.md"
    return source if source.suffix in (".md", ".png", ".svg", ".json", ".jsonl", ".ipynb") else source.with_name(f"{source.name}.md")


def markdown_of(source: Path) -> str:
    if page_of(source).exists():
        return page_of(source).read_text()
    head = f"# {source.relative_to(ROOT)}\n\n"
    if source.is_dir():
        return head + "".join(f"- [{file.name}]({file.name})\n" for file in sorted(source.iterdir()) if file.is_file())
    return f"{head}`````{source.suffix[1:]}\n{source.read_text(errors='replace')}\n`````\n"


def with_site_links(markdown: str, page: Path, pending: list[Path]) -> str:
    """Points each link at its target's page, and adds the target to `pending`."""

    def relink(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(page.parent / link[2]))
        if not target.exists():
            return link[0]
        pending.append(target)
        return link[1] + os.path.relpath(page_of(target), page.parent)

    return LINK.sub(relink, markdown)
