"""Configure Sphinx for `make docs`, which builds the manual as a site and checks its links.

The pages are plain Markdown that also reads well in the repository. The navigation follows the
tables of the README and of the index pages that it lists. A page that they omit fails the build.
"""

import posixpath
import re
import shutil
from pathlib import Path

project = "hafw"
root_doc = "README"
include_patterns = ["README.md", "CHANGELOG.md", "docs/**.md", "examples/**.md"]
exclude_patterns = [".*", "build"]

extensions = ["myst_parser"]
myst_heading_anchors = 6  # Headings of every level get the anchors that GitHub gives them.
smartquotes = False  # It would turn the two hyphens of an option into a dash.
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Such a block is shown without colours.

html_title = "hafw manual"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_sidebars = {"**": ["about.html", "searchfield.html", "navigation.html"]}
html_theme_options = {"page_width": "1280px", "sidebar_width": "280px", "body_max_width": "none"}

PARENTS = ("docs/internals/README", "docs/adr/README")
"""Each of these is the parent of the pages in its directory that no table lists."""


def toctree(pages):
    """Return a directive that adds pages to the navigation and shows nothing in the text."""
    entries = [f"/{page}" for page in pages]
    return "\n".join(["", "```{toctree}", ":hidden:", "", *entries, "```", ""])


def listed_pages(app, index):
    """Return the pages to which the tables of an index page link without an anchor."""
    text = Path(app.srcdir, f"{index}.md").read_text()
    if index == root_doc:
        text = text.partition("\n## Documentation\n")[2]
    tables = "\n".join(line for line in text.splitlines() if line.startswith("|"))
    links = re.findall(r"\]\(([^):#]+)\.md\)", tables)
    return [posixpath.normpath(Path(index).parent / link) for link in links]


def page_parents(app):
    """Return the parent of each page, in the order of the navigation. The first listing wins."""
    parts = listed_pages(app, root_doc)
    parents = dict.fromkeys(parts, root_doc)
    for part in parts:
        for page in listed_pages(app, part):
            parents.setdefault(page, part)
    for parent in PARENTS:
        for page in sorted(app.env.found_docs):
            if Path(page).parent == Path(parent).parent:
                parents.setdefault(page, parent)
    return parents


def add_navigation(app, name, source):
    """Append to a page's source the entries of the navigation that stand under it."""
    children = [page for page, parent in page_parents(app).items() if parent == name]
    if children:
        source[0] += toctree(children)


def add_front_page(app, error):
    """Copy the README's page to the name that a web server looks for."""
    if error is None:
        shutil.copyfile(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app):
    """Register the hooks above with Sphinx."""
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_front_page)
