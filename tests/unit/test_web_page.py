"""Test the rules that the web page's files must follow. tests/browser/ tests its behaviour."""

import re
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import pytest

from hafw.base.conditions import catalogue
from hafw.base.conditions.model import KINDS

ROOT = Path(__file__).resolve().parents[2]
FILES = {file.name: file.read_text() for file in (ROOT / "hafw/node/web/page").glob("[!.]*")}
SCRIPTS = {name: text for name, text in FILES.items() if name.endswith(".js")}
FORBIDDEN = {
    "markup from text": r"(inner|outer)HTML|insertAdjacentHTML|setHTML|document\.write|DOMParser"
    r"|createContextualFragment|srcdoc",
    "code from text": r"\beval\b|\bFunction\(|javascript:|\bimport\(",
    "inline script": r"<script(?![^>]* src=)|<\w[^>]*\son\w+=",
    "inline style": r"<style|\sstyle[=:]",
    "external resource": r"""https?:(?!//www\.w3\.org/2000/svg")|["'(]//|["'(]data:|@import""",
    "lasting storage": r"localStorage|indexedDB|\.cookie",
    "other way to send": r"FileReader|type=\"file\"|XMLHttpRequest|sendBeacon|WebSocket",
}
CONTRAST_MIN = 4.5
"""The contrast that WCAG 2 requires of text at level AA."""


def violations(text):
    return [rule for rule, pattern in FORBIDDEN.items() if re.search(pattern, text)]


@pytest.mark.parametrize("name", sorted(FILES))
def test_a_file_breaks_no_rule(name):
    assert violations(FILES[name]) == []


@pytest.mark.parametrize(
    ("mistake", "rule"),
    [
        ("cell.innerHTML = name;", "markup from text"),
        ("new Function(text)", "code from text"),
        ("<script>start()</script>", "inline script"),
        ('<a href="#" onclick="start()">', "inline script"),
        ('<p style="color: red">', "inline style"),
        ('<link href="https://example.org/a.css">', "external resource"),
        ("src: url(//example.org/a.woff)", "external resource"),
        ("localStorage.setItem(TOKEN, token)", "lasting storage"),
        ("navigator.sendBeacon(path)", "other way to send"),
    ],
)
def test_a_broken_rule_is_noticed(mistake, rule):
    assert violations(mistake) == [rule]


def test_one_module_makes_all_requests():
    assert [name for name, text in SCRIPTS.items() if "fetch(" in text] == ["api.js"]


def test_only_the_dialog_that_shows_a_dry_run_makes_changes():
    writing = [name for name, text in SCRIPTS.items() if re.search(r"\b(post|method)\b", text)]
    assert sorted(writing) == ["action.js", "api.js"]


def test_every_file_is_used_and_every_used_file_exists():
    used = re.findall(r'(?:from "\./|src="|href=")([^"#]+)"', "".join(FILES.values()))
    assert {"index.html", *used} == FILES.keys()


def test_the_elements_that_the_scripts_look_up_exist():
    wanted = re.findall(r'byId\("([\w-]+)"\)', "".join(SCRIPTS.values()))
    assert wanted
    assert set(wanted) <= set(re.findall(r' id="([\w-]+)"', FILES["index.html"]))


def test_the_codes_that_the_picture_uses_exist():
    codes = re.findall(r'"([a-z]+(?:_[a-z]+)+)"', FILES["ports.js"])
    assert catalogue.UNFIT & set(codes)
    assert set(codes) <= KINDS.keys()


def test_the_wheel_includes_every_file():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    patterns = project["tool"]["setuptools"]["package-data"]["hafw"]
    for name in FILES:
        assert any(fnmatch(f"node/web/page/{name}", pattern) for pattern in patterns), name


def luminance(colour):
    parts = [value / 255 for value in bytes.fromhex(colour)]
    linear = [at / 12.92 if at <= 0.04045 else ((at + 0.055) / 1.055) ** 2.4 for at in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def test_text_has_enough_contrast_in_light_and_dark():
    light, dark = re.findall(r":root \{(.*?)\}", FILES["page.css"], re.DOTALL)
    tones = ("accent", "good", "warning", "failure")
    pairs = [(text, back) for text in ("text", "muted", *tones) for back in ("page", "card")]
    pairs += [(text, f"{tone}-soft") for tone in tones for text in ("text", tone)]
    for theme in (light, dark):
        colours = dict(re.findall(r"--([\w-]+): #(\w{6});", theme)) | {"white": "ffffff"}
        for pair in (*pairs, ("white", "alarm")):
            darker, lighter = sorted(luminance(colours[name]) + 0.05 for name in pair)
            assert lighter / darker >= CONTRAST_MIN, pair
