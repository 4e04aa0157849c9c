"""Test that Vagrant finds the box that `make box` builds, without asking a public catalogue."""

import re

from tests.support.paths import ROOT


def test_the_vagrantfile_names_the_file_that_the_box_script_writes():
    script = (ROOT / "vagrant/box").read_text()
    (directory,) = re.findall(r"(?m)^cd (build/\S+)$", script)
    (name,) = re.findall(r">(\S+\.box)$", script, re.MULTILINE)
    vagrantfile = (ROOT / "vagrant/Vagrantfile").read_text()
    urls = re.findall(r'box_url = "file://#\{File.expand_path\("(.+?)", __dir__\)', vagrantfile)
    assert urls == [f"../{directory}/{name}"]
