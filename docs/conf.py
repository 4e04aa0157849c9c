"""Configure Sphinx for `make docs`, which builds the manual as a site and checks its links.

The pages are plain Markdown that also reads well in the repository. The navigation is the
README's table of pages, so a page that the table omits fails the build.
"""

import re
import shutil
from pathlib import Path

project = "hafw"
root_doc = "README"
include_patterns = ["README.md", "docs/**.md", "examples/**.md"]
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

PARENTS = ("docs/internals/overview", "docs/adr/README")
"""Each of these is the parent of the pages in its directory that the table does not list."""


def toctree(pages, *options):
    """Return a directive that adds pages to the navigation and shows nothing in the text."""
    return "\n".join(["", "```{toctree}", ":hidden:", *options, "", *pages, "```", ""])


def table_of_pages(readme):
    """Return the pages in each row of the README's table. A page belongs to its first row."""
    rows, seen = {}, set()
    table = readme.partition("\n## Documentation\n")[2]
    for caption, cell in re.findall(r"(?m)^\| (.+?) \| (.+) \|$", table):
        for page in re.findall(r"\]\(([^):#]+)\.md[#)]", cell):
            if page not in seen:
                seen.add(page)
                rows.setdefault(caption, []).append(page)
    return rows


def add_navigation(app, name, source):
    """Append to a page's source the entries of the navigation that stand under it."""
    rows = table_of_pages(Path(app.srcdir, "README.md").read_text())
    if name == root_doc:
        for caption, pages in rows.items():
            source[0] += toctree(pages, f":caption: {caption.capitalize()}")
    elif name in PARENTS:
        unlisted = sorted(app.env.found_docs.difference(*rows.values()))
        directory = Path(name).parent
        source[0] += toctree(f"/{page}" for page in unlisted if Path(page).parent == directory)


def add_front_page(app, error):
    """Copy the README's page to the name that a web server looks for."""
    if error is None:
        shutil.copyfile(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app):
    """Register the hooks above with Sphinx."""
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_front_page)
