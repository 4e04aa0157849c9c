"""Test that hafw-syncd goes on without a fast path that cannot be loaded."""

import pytest

from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import mixed

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("enabled", "code"), [("true", "fast_path_failed"), ("auto", "fast_path_off")]
)
def test_replication_goes_on_and_a_condition_says_why(tmp_path, enabled, code):
    with syncd_world(tmp_path) as world:
        text = world.config.read_text()
        world.config.write_text(text.replace("enabled: false", f"enabled: {enabled}"))
        for number in (1, 2):  # The kernel refuses to pin anything outside a BPF file system.
            world[number].environment["HAFW_BPF_ROOT"] = str(tmp_path / "r")
        world.start()
        world.lead(1, 1)
        world[1].put(mixed(10))
        world.wait_equal(1, 2)
        status = world[1].status()
        assert status.fast_path is None
        (warning,) = (at for at in status.conditions if at.code == code)
        assert "a BPF pin" in str(warning)
