"""Checks the relative links in all Markdown files, and the documentation paths that other files cite."""

import collections
import functools
import os
import pathlib
import re
import runpy

from harness.servers.millrace_process import ROOT

IGNORED_FOLDERS = {
    ".git",
    ".venv",
    "target",
    "node_modules",
    "corpus",
    "artifacts",
    "millrace-data",
    "millrace-cluster",
}
SOURCE_SUFFIXES = {".rs", ".py", ".go", ".ts", ".mjs", ".proto", ".toml", ".yml", ".cfg", ".service", ".txt", ".md"}


@functools.cache
def source_files():
    """Returns the repository's text files. Scripts have no suffix."""
    paths = []
    for folder, subfolders, names in os.walk(ROOT):
        subfolders[:] = [name for name in subfolders if name not in IGNORED_FOLDERS]
        paths += [pathlib.Path(folder, name) for name in names]
    return [path for path in paths if path.suffix in SOURCE_SUFFIXES or path.parent.name == "scripts"]


def prose(page):
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.M | re.S)


def anchors(page):
    """Returns the anchors that GitHub and mdBook generate for the headings. A repeated heading gets a number."""
    titles = re.findall(r"^#+ (.*)$", prose(page), re.M)
    slugs = collections.Counter(re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles)
    return {f"{slug}-{index}" if index else slug for slug, count in slugs.items() for index in range(count)}


def resolves(path, anchor):
    return path.exists() and (not anchor or path.suffix != ".md" or anchor in anchors(path))


def relative_links(page):
    text = re.sub(r"`[^`]*`", "", prose(page))
    targets = re.findall(r"\]\(([^)\s]+)\)", text) + re.findall(r"^\[[^\]]+\]: (\S+)$", text, re.M)
    return [target for target in targets if not re.match("[a-z]+:", target)]


def broken_links(page):
    links = [(link, *link.partition("#")) for link in relative_links(page)]
    return [link for link, path, _, anchor in links if not resolves(page.parent / path if path else page, anchor)]


def test_relative_links_resolve():
    # Markdown under server/node is a template, whose links are checked in the page that is generated from it.
    pages = [path for path in source_files() if path.suffix == ".md" and not path.is_relative_to(ROOT / "server/node")]
    assert sum(len(relative_links(page)) for page in pages) > 300
    assert [f"{page.relative_to(ROOT)}: {link}" for page in pages for link in broken_links(page)] == []


def test_no_link_leaves_the_books():
    """mdBook publishes only the files in docs, so a page names any other file by its path."""
    books = ROOT / "docs"
    links = [(page, link) for page in books.rglob("*.md") for link in relative_links(page)]
    outside = [(page, link) for page, link in links if not (page.parent / link).resolve().is_relative_to(books)]
    assert [f"{page.relative_to(ROOT)}: {link}" for page, link in outside] == []


def test_the_links_of_the_packaged_documents_resolve(tmp_path):
    """The README and the changelog name a file that the packages lack by its path, instead of linking to it."""
    runpy.run_path(str(ROOT / "scripts/package"))["stage_repository_files"](tmp_path)
    pages = list(tmp_path.rglob("*.md"))
    assert tmp_path / "share/doc/millrace/README.md" in pages
    assert [f"{page.relative_to(tmp_path)}: {link}" for page in pages for link in broken_links(page)] == []


def test_cited_documentation_paths_exist():
    citation = re.compile(r"(?<![\w/.])(docs/[\w/-]+\.md)(?:#([\w-]+))?")
    cited = [(source, *found) for source in source_files() for found in citation.findall(source.read_text())]
    assert len(cited) > 50
    missing = [(source, path, anchor) for source, path, anchor in cited if not resolves(ROOT / path, anchor)]
    assert [f"{source.relative_to(ROOT)}: {path} {anchor}" for source, path, anchor in missing] == []


def test_every_page_is_in_the_table_of_contents_of_its_book():
    manual, contributors = ROOT / "docs", ROOT / "docs/contributors"
    internal = set(contributors.rglob("*.md"))
    for book, pages in [(manual, set(manual.rglob("*.md")) - internal), (contributors, internal)]:
        summary = book / "SUMMARY.md"
        assert {book / link for link in relative_links(summary)} == pages - {summary}


def test_broken_link_is_detected(tmp_path):
    (tmp_path / "other.md").write_text("# The `first` step\n")
    page = tmp_path / "page.md"
    page.write_text("# Top\n[a](other.md#the-first-step) [b](#top) [c](other.md#top) [d](none.md) [e](https://s2.dev)")
    assert broken_links(page) == ["other.md#top", "none.md"]
