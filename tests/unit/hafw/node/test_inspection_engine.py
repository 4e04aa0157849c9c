"""Test what hafwd finds out about the engine's settings, and who may write its drop log."""

import asyncio
import os
import random
import stat
from pathlib import Path

import pytest

from hafw.features.inspection.components import examine_process
from hafw.features.inspection.drop_log import DropLog
from hafw.features.inspection.drops import DropTally
from tests.support.inspection_engine import drop_record
from tests.support.paths import ROOT

SHIPPED = (ROOT / "examples/suricata/hafw.yaml").read_text().replace("NODE", "gw1")
INCLUDE = "/usr/bin/suricata -q 0 --include /etc/suricata/hafw.yaml"


def mistakes(process, command, settings, main=""):
    directory = process / "root/etc/suricata"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "suricata.yaml").write_text(f"exception-policy: auto\n{main}")
    (directory / "hafw.yaml").write_bytes(os.fsencode(settings))
    (process / "cmdline").write_text(command.replace(" ", "\0"))
    return examine_process(process, [Path("/run/hafw-gw1-inspection.sock")])[1:3]


@pytest.mark.parametrize(
    ("command", "old", "new", "expected"),
    [
        (INCLUDE, "", "", (False, False)),
        ("suricata --include=hafw.yaml", "", "", (False, False)),
        (INCLUDE, "gw1", "gw2", (True, False)),
        (INCLUDE, "app-layer.error", "# app-layer.error", (False, True)),
        (f"{INCLUDE} --set app-layer.error-policy=drop-flow", "", "", (False, True)),
        ("suricata -q 0", "", "", (True, False)),
        ("another-engine", "gw1", "gw2", (False, False)),
    ],
)
def test_wrong_settings_are_found(tmp_path, command, old, new, expected):
    assert mistakes(tmp_path, command, SHIPPED.replace(old, new)) == expected


def test_includes_are_followed_but_not_for_ever(tmp_path):
    main = "include: [hafw.yaml, suricata.yaml]"
    assert mistakes(tmp_path, "suricata", SHIPPED, main) == (False, False)


def test_a_damaged_file_names_no_socket(tmp_path):
    rng = random.Random(1)
    for _ in range(50):
        text = os.fsdecode(rng.randbytes(200)) + "x" * rng.choice((1, 5000)) + ".yaml"
        assert mistakes(tmp_path, INCLUDE, text) == (True, False)


def test_the_socket_belongs_to_the_engines_user_under_both_names(tmp_path):
    async def scenario():
        log = DropLog(tmp_path / "new", list, None, tmp_path / "old")
        await log.listen()
        await log.listen(65534)
        found = (tmp_path / "old").stat()
        log.close()
        return found.st_uid, stat.S_IMODE(found.st_mode)

    assert asyncio.run(scenario()) == (65534, 0o600)
    assert not [*tmp_path.iterdir()]


def test_drops_are_summed_up_by_reason():
    tally = DropTally()
    tally.add(b"{")
    for reason in ("rules", "rules", "stream\nerror", *map(str, range(100))):
        tally.add(drop_record("192.0.2.1", "192.0.2.2", 1, 80, reason=reason))
    rows = [(row["reason"], row["packets"]) for row in tally.take(now=1.0)]
    assert rows[:2] == [("rules", 2), ("stream error", 1)]
    assert len(rows) < 100
    tally.add(drop_record("192.0.2.1", "192.0.2.2", 1, 80))
    assert [len(tally.take(now=now)) for now in (2.0, 99.0)] == [0, 1]
