"""``make deb``: dist/hafw_VERSION_ARCHITECTURE.deb, for the Debian release and architecture of
this machine.

All Python that hafw needs lies in /usr/lib/hafw, a virtual environment of the system's Python:
what requirements-run.txt and requirements-classifier.txt pin, and hafw's wheel with its native
codec. Run it by a Python that has hafw.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from email import message_from_string
from pathlib import Path

import completion
import manual

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
HOME = "usr/lib/hafw"
"""Where the scripts and the maintainer scripts expect it."""
FUTURE_RELEASES = {"forky": 14, "duke": 15}
MAINTAINER = "hafw maintainers <maintainers@hafw.invalid>"
SCRIPT = """\
#!/{home}/bin/python3
import sys

from {module} import {function}

sys.exit({function}())
"""
CONTROL = """\
Package: hafw
Version: {version}
Architecture: {architecture}
Maintainer: {maintainer}
Installed-Size: {size}
Depends: {depends}
Recommends: procps
Suggests: wireguard-tools
Section: net
Priority: optional
Description: {summary}
 If a gateway dies, another carries its connections on, the translated ones
 too, after about a tenth of a second. hafw replaces keepalived, conntrackd and
 the scripts between them.
 .
 Installing starts nothing: hafwctl setup makes a cluster.
"""

CHANGELOG = """\
hafw ({}) stable; urgency=medium

  * Release {}. What is new: the commits of the source.

 -- {}  {}
"""


def run(*command: object, **more: str) -> str:
    done = subprocess.run(
        [str(part) for part in command],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        env=os.environ | more,
    )
    return done.stdout.strip()


def main() -> None:
    parser = argparse.ArgumentParser(description="Build the Debian package.")
    parser.add_argument("wheel", type=Path, help="hafw's, built on this machine")
    parser.add_argument("--into", type=Path, default=ROOT / "dist")
    options = parser.parse_args()
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="hafw-deb-") as name:
        stage = Path(name, "stage")
        stage.mkdir()
        python = system_python()
        environment(stage, options.wheel, python)
        upstream = options.wheel.name.split("-")[1]
        version = f"{upstream}{release(platform.freedesktop_os_release())}"
        files(stage, upstream, version)
        compile_all(stage, python)
        control(stage, version, python)
        options.into.mkdir(exist_ok=True)
        sys.stdout.write(
            run("dpkg-deb", "--build", "--root-owner-group", "-z1", stage, options.into) + "\n"
        )


def system_python() -> tuple[int, int]:
    found = run("/usr/bin/python3", "-c", "import sys; print(*sys.version_info[:2])").split()
    return int(found[0]), int(found[1])


def release(facts: dict[str, str]) -> str:
    """Return a suffix like ``+deb12`` for this os-release(5), so that the package for the next
    release of Debian is newer. Debian testing has a code name but no number yet."""
    if facts["ID"] != "debian":
        return f"+{facts['ID']}"
    if "VERSION_ID" in facts:
        return f"+deb{facts['VERSION_ID']}"
    name = facts.get("VERSION_CODENAME", "sid")
    return f"+deb{FUTURE_RELEASES[name]}~{name}" if name in FUTURE_RELEASES else f"+deb{name}"


# ---- the environment ----------------------------------------------------------------------------


def environment(stage: Path, wheel: Path, python: tuple[int, int]) -> None:
    home = stage / HOME
    (home / "bin").mkdir(parents=True)
    number = f"{python[0]}.{python[1]}"
    (home / "bin/python3").symlink_to(f"/usr/bin/python{number}")
    # What makes a folder a virtual environment (the documentation of `site`).
    (home / "pyvenv.cfg").write_text(
        f"home = /usr/bin\ninclude-system-site-packages = false\nversion = {number}\n"
    )
    packages = home / f"lib/python{number}/site-packages"
    packages.mkdir(parents=True)
    pip = [sys.executable, "-m", "pip", "--python", home / "bin/python3", "install", "--quiet"]
    pip += [
        "--disable-pip-version-check",
        "--no-compile",
        "--no-deps",
        "--no-warn-script-location",
    ]
    for pinned in ("requirements-run.txt", "requirements-classifier.txt"):
        run(*pip, "--require-hashes", "-r", ROOT / pinned)
    run(*pip, wheel)
    if not (codec := list(packages.glob("sync/native/_codec.*.so"))):
        sys.exit(f"{wheel} has no native codec: install a C compiler and build it again")
    run("strip", "--strip-unneeded", *codec, *packages.glob("netfilterqueue/*.so"))
    for script in (home / "bin").iterdir():
        if not script.is_symlink():
            script.unlink()
    (stage / "usr/sbin").mkdir(parents=True)
    for script, place in PROJECT["scripts"].items():
        module, function = place.split(":")
        file = home / "bin" / script
        file.write_text(SCRIPT.format(home=HOME, module=module, function=function))
        file.chmod(0o755)
        (stage / "usr/sbin" / script).symlink_to(f"../lib/hafw/bin/{script}")
    for library in packages.glob("*.libs/*"):
        library.chmod(0o644)
    for record in packages.glob("*.dist-info/*"):
        # They name files of this machine, or are for pip.
        if record.name in ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json"):
            record.unlink()


def compile_all(stage: Path, python: tuple[int, int]) -> None:
    """Half of a daemon's start. Bytecode holds the time of its source, which dpkg keeps."""
    epoch = os.environ.get("SOURCE_DATE_EPOCH") or run(
        "git", "-C", ROOT, "log", "-1", "--format=%ct"
    )
    for folder, _, names in os.walk(stage):
        for name in names:
            os.utime(Path(folder, name), (int(epoch), int(epoch)), follow_symlinks=False)
    packages = stage / HOME / f"lib/python{python[0]}.{python[1]}/site-packages"
    run(
        f"/usr/bin/python{python[0]}.{python[1]}", "-m", "compileall", "-q", "-j0",
        "--invalidation-mode", "timestamp", "-s", stage, "-p", "/", packages,
    )  # fmt: skip


# ---- everything else ----------------------------------------------------------------------------


def files(stage: Path, upstream: str, version: str) -> None:
    for unit in (*HERE.glob("*.service"), *HERE.glob("*.target")):
        put(stage / "usr/lib/systemd/system" / unit.name, unit.read_text())
    put(stage / "etc/default/hafw", (HERE / "hafw.default").read_text())
    (stage / "etc/hafw").mkdir()
    share = stage / "usr/share"
    put(share / "bash-completion/completions/hafwctl", completion.bash())
    put(share / "zsh/vendor-completions/_hafwctl", completion.zsh())
    put(share / "fish/vendor_completions.d/hafwctl.fish", completion.fish())
    hafwd = Path(sys.executable).parent / "hafwd"
    for name, page in manual.pages(hafwd, upstream).items():
        put_zipped(share / f"man/man8/{name}.gz", page)
    for name in ("hafw-leased", "hafw-syncd", "hafw-raftd"):
        (share / f"man/man8/{name}.8.gz").symlink_to("hafwd.8.gz")
    docs = share / "doc/hafw"
    shutil.copytree(ROOT / "docs", docs, dirs_exist_ok=True)
    examples = re.findall(
        r"^```yaml\n(.*?)^```",
        (docs / "operating/install.md").read_text(),
        re.MULTILINE | re.DOTALL,
    )
    for name, example in zip(("cluster.yaml", "policy.yaml"), examples, strict=True):
        put(docs / "examples" / name, example)
    put(docs / "copyright", copyright_text(stage))
    date = run("git", "-C", ROOT, "log", "-1", "--format=%cD")
    changes = CHANGELOG.format(version, upstream, MAINTAINER, date)
    put_zipped(docs / "changelog.gz", changes)
    put(share / "lintian/overrides/hafw", (HERE / "lintian-overrides").read_text())


def put(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def put_zipped(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(gzip.compress(text.encode(), mtime=0))


def copyright_text(stage: Path) -> str:
    """hafw's own, and of each Python package what it says of itself."""
    lines = [(HERE / "copyright").read_text().rstrip()]
    for file in sorted((stage / HOME).glob("lib/*/site-packages/*.dist-info/METADATA")):
        said = message_from_string(file.read_text())
        if said["Name"] == "hafw":
            continue
        classifiers = [
            c.rpartition(" :: ")[2]
            for c in said.get_all("Classifier", [])
            if c.startswith("License")
        ]
        license_ = (
            said["License-Expression"]
            or ", ".join(classifiers)
            or said["License"]
            or "see its files"
        )
        lines += ["", f"{said['Name']} {said['Version']}: {license_.splitlines()[0]}"]
        texts = [
            p
            for p in file.parent.rglob("*")
            if re.match(r"(?i)licen[sc]e|copying|notice|authors", p.name)
        ]
        lines += [f"  /{path.relative_to(stage)}" for path in sorted(texts) if path.is_file()]
        lines += [f"  contains {part}" for part in components(file.parent)]
    return "\n".join(lines) + "\n"


def components(dist_info: Path) -> list[str]:
    """List what a wheel was built from, by its CycloneDX bills of materials (PEP 770)."""
    found = set()
    for file in dist_info.glob("sboms/*.json"):
        for part in json.loads(file.read_text()).get("components", []):
            names = [
                one.get("expression") or one["license"].get("id") or one["license"]["name"]
                for one in part.get("licenses", [])
            ]
            licenses = f": {', '.join(names)}" if names else ""
            found.add(f"{part['name']} {part.get('version', '')}".strip() + licenses)
    return sorted(found)


def depends(python: tuple[int, int]) -> list[str]:
    """Besides what every Debian has. The codec was linked with this machine's C library."""
    libc = run("dpkg-query", "-W", "-f", "${Version}", "libc6").partition("-")[0]
    time64 = "t64" if python >= (3, 12) else ""  # From Debian 13 on.
    major, minor = python
    return [
        *("adduser", "conntrack", "iproute2", "libnftables1", f"libssl3{time64}", "nftables"),
        *("ethtool", "libnetfilter-queue1", "libnfnetlink0", "netbase"),
        f"libc6 (>= {libc})",
        # Not a range of `python3`: a release upgrade of Debian would then remove hafw. The old
        # interpreter stays installed beside the new one for as long as a package depends on it.
        f"python{major}.{minor}",
    ]


def control(stage: Path, version: str, python: tuple[int, int]) -> None:
    inside = [p for p in sorted(stage.rglob("*")) if p.is_file() and not p.is_symlink()]
    folder = stage / "DEBIAN"
    folder.mkdir()
    for script in ("postinst", "prerm", "postrm"):
        shutil.copyfile(HERE / script, folder / script)
        (folder / script).chmod(0o755)
    (folder / "conffiles").write_text("/etc/default/hafw\n")
    text = CONTROL.format(
        version=version,
        architecture=run("dpkg", "--print-architecture"),
        maintainer=MAINTAINER,
        size=sum(path.stat().st_size for path in inside) // 1024,
        depends=", ".join(depends(python)),
        summary=PROJECT["description"],
    )
    (folder / "control").write_text(text)
    sums = [f"{hashlib.md5(p.read_bytes()).hexdigest()}  {p.relative_to(stage)}\n" for p in inside]
    (folder / "md5sums").write_text("".join(sums))


if __name__ == "__main__":
    main()
