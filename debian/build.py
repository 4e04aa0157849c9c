"""Build dist/hafw_VERSION_ARCHITECTURE.deb for this machine's Debian release and architecture.

The package has all the Python that hafw needs in /usr/lib/hafw, a virtual environment of the
system's Python: the pinned requirements, and hafw's wheel with its native codec and BPF objects.
From Debian 13 on, it uses the system's OpenSSL, libzmq and libsodium.
``make deb`` runs this script with a Python that has hafw installed.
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
from email.utils import formatdate
from pathlib import Path

import completion
import manual
from hafw.features.providers.system_clients import network_manager_file, networkd_file

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
HOME = "usr/lib/hafw"
"""The virtual environment's path, which the units and maintainer scripts rely on."""
NEEDRESTART_FILE = "etc/needrestart/conf.d/hafw.conf"
APPARMOR_FILE = "etc/apparmor.d/abstractions/nameservice.d/hafw"
AWS_SERVICES = ("ec2", "signin", "sso", "sso-oidc", "sts")
"""The API descriptions that the package keeps of botocore's: EC2, and those for credentials."""
SYSTEM_PACKAGES = Path("/usr/lib/python3/dist-packages")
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
Recommends: ca-certificates, dhcpcd-base, procps, radvd
Suggests: dnsmasq, ppp, wireguard-tools
Section: net
Priority: optional
Description: {summary}
 If a gateway dies, another takes over its connections, including translated
 ones, in about a tenth of a second. hafw replaces keepalived, conntrackd and
 the scripts between them.
 .
 Installing starts nothing: hafwctl setup makes a cluster.
"""

CHANGELOG = """\
hafw ({}) stable; urgency=medium

  * Release {}. See CHANGELOG.md for the changes.

 -- {}  {}
"""


def run(*command: object, **more: str) -> str:
    """Run a command with additional environment variables, and return its output."""
    done = subprocess.run(
        [str(part) for part in command],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        env=os.environ | more,
    )
    return done.stdout.strip()


def main() -> None:
    """Build the package from the wheel that the command line names."""
    parser = argparse.ArgumentParser(description="Build the Debian package.")
    parser.add_argument("wheel", type=Path, help="hafw's wheel, built on this machine")
    parser.add_argument("--into", type=Path, default=ROOT / "dist")
    options = parser.parse_args()
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="hafw-deb-") as name:
        stage = Path(name, "stage")
        stage.mkdir()
        python = system_python()
        create_environment(stage, options.wheel, python)
        upstream = options.wheel.name.split("-")[1]
        version = package_version(upstream, platform.freedesktop_os_release())
        add_files(stage, upstream, version)
        compile_all(stage, python)
        write_control_files(stage, version, python)
        options.into.mkdir(exist_ok=True)
        sys.stdout.write(
            run("dpkg-deb", "--build", "--root-owner-group", "-z1", stage, options.into) + "\n"
        )


def system_python() -> tuple[int, int]:
    """Return the major and minor version of /usr/bin/python3."""
    found = run("/usr/bin/python3", "-c", "import sys; print(*sys.version_info[:2])").split()
    return int(found[0]), int(found[1])


def source_date() -> int:
    """Return the time of the last commit, or in a source archive that of the version file."""
    if given := os.environ.get("SOURCE_DATE_EPOCH"):
        return int(given)
    if (ROOT / ".git").exists():
        return int(run("git", "-C", ROOT, "log", "-1", "--format=%ct"))
    return int((ROOT / "hafw/VERSION").stat().st_mtime)


def package_version(upstream: str, facts: dict[str, str]) -> str:
    """Return the package's version for a wheel's. For dpkg, only a tilde sorts below a release."""
    return upstream.replace(".dev", "~dev") + release(facts)


def release(facts: dict[str, str]) -> str:
    """Return the version suffix for the system that an os-release(5) describes, like ``+deb12``.

    With it, the package for the next Debian release is newer. Debian testing has a code name but
    no number yet.
    """
    if facts["ID"] != "debian":
        return f"+{facts['ID']}{facts.get('VERSION_ID', '')}"
    if "VERSION_ID" in facts:
        return f"+deb{facts['VERSION_ID']}"
    name = facts.get("VERSION_CODENAME", "sid")
    return f"+deb{FUTURE_RELEASES[name]}~{name}" if name in FUTURE_RELEASES else f"+deb{name}"


# ---- the environment ----------------------------------------------------------------------------


def create_environment(stage: Path, wheel: Path, python: tuple[int, int]) -> None:
    """Create the virtual environment under `stage`, with the wheel, its requirements and
    scripts.
    """
    home = stage / HOME
    (home / "bin").mkdir(parents=True)
    number = f"{python[0]}.{python[1]}"
    (home / "bin/python3").symlink_to(f"/usr/bin/python{number}")
    # This file makes a directory a virtual environment (see the documentation of `site`).
    (home / "pyvenv.cfg").write_text(
        f"home = /usr/bin\ninclude-system-site-packages = false\nversion = {number}\n"
    )
    packages = home / f"lib/python{number}/site-packages"
    packages.mkdir(parents=True)
    pip = [sys.executable, "-m", "pip", "--python", home / "bin/python3", "--quiet"]
    pip += ["--disable-pip-version-check"]
    install = [*pip, "install", "--no-compile", "--no-deps", "--no-warn-script-location"]
    for pinned in ("requirements/run.txt", "requirements/classifier.txt", "requirements/aws.txt"):
        run(*install, "--require-hashes", "-r", ROOT / pinned)
    run(*install, wheel)
    if uses_system_libraries(python):
        run(*pip, "uninstall", "--yes", "cryptography", "pyzmq")
        add_system_bindings(packages)
    if not (codec := list(packages.glob("sync/native/_codec.*.so"))):
        sys.exit(f"{wheel} has no native codec: install a C compiler and build it again")
    others = *packages.glob("cluster/native/*.so"), *packages.glob("netfilterqueue/*.so")
    run("strip", "--strip-unneeded", *codec, *others)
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
    shutil.rmtree(packages / "tornado/test", ignore_errors=True)  # It includes a private key.
    for service in (packages / "botocore/data").iterdir():
        if service.is_dir() and service.name not in AWS_SERVICES:
            shutil.rmtree(service)
    for library in packages.glob("*.libs/*"):
        library.chmod(0o644)
    for record in packages.glob("*.dist-info/*"):
        # These name paths of the build machine, or only pip needs them.
        if record.name in ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json"):
            record.unlink()


def uses_system_libraries(python: tuple[int, int]) -> bool:
    """Return True on Debian 13 and later, whose cryptography and pyzmq are new enough."""
    return platform.freedesktop_os_release()["ID"] == "debian" and python >= (3, 13)


def add_system_bindings(packages: Path) -> None:
    """Add Debian's cryptography and pyzmq, which load the system's libraries, to `packages`.

    cryptography uses Python's stable ABI, and is linked. pyzmq fits one Python, and is copied: a
    release upgrade of Debian replaces python3-zmq, and hafwd could then no longer start.
    """
    if not (SYSTEM_PACKAGES / "zmq").is_dir():
        sys.exit("Debian's pyzmq is missing: apt-get install python3-zmq")
    # Older packages have a directory `cryptography`. dpkg would not replace it with a link, and at
    # a downgrade would write through such a link. So the link has another path.
    (packages / "from-debian").mkdir()
    (packages / "from-debian/cryptography").symlink_to(SYSTEM_PACKAGES / "cryptography")
    (packages / "from-debian.pth").write_text("from-debian\n")
    unwanted = shutil.ignore_patterns("__pycache__", "tests")
    shutil.copytree(SYSTEM_PACKAGES / "zmq", packages / "zmq", ignore=unwanted)
    (metadata,) = SYSTEM_PACKAGES.glob("pyzmq-*.dist-info")
    shutil.copytree(metadata, packages / metadata.name)
    shutil.copy("/usr/share/doc/python3-zmq/copyright", packages / metadata.name / "LICENSE")


def compile_all(stage: Path, python: tuple[int, int]) -> None:
    """Compile the packaged Python to bytecode, which halves the start time of a daemon.

    Bytecode records the modification time of its source, so that is fixed first. dpkg preserves
    it.
    """
    epoch = source_date()
    for directory, _, names in os.walk(stage):
        for name in names:
            os.utime(Path(directory, name), (epoch, epoch), follow_symlinks=False)
    packages = stage / HOME / f"lib/python{python[0]}.{python[1]}/site-packages"
    run(
        f"/usr/bin/python{python[0]}.{python[1]}", "-m", "compileall", "-q", "-j0",
        "--invalidation-mode", "timestamp", "-s", stage, "-p", "/", packages,
    )  # fmt: skip


# ---- everything else ----------------------------------------------------------------------------


def add_files(stage: Path, upstream: str, version: str) -> None:
    """Add the systemd units, shell completions, man pages and documentation to `stage`."""
    for unit in (*HERE.glob("*.service"), *HERE.glob("*.target")):
        write_text(stage / "usr/lib/systemd/system" / unit.name, unit.read_text())
    write_text(stage / "usr/lib/systemd/network/00-hafw.network", networkd_file())
    networkd_settings = (HERE / "networkd.conf").read_text()
    write_text(stage / "usr/lib/systemd/networkd.conf.d/hafw.conf", networkd_settings)
    write_text(stage / "usr/lib/NetworkManager/conf.d/hafw.conf", network_manager_file())
    write_text(stage / "etc/default/hafw", (HERE / "hafw.default").read_text())
    write_text(stage / NEEDRESTART_FILE, (HERE / "needrestart.conf").read_text())
    write_text(stage / APPARMOR_FILE, (HERE / "apparmor-nameservice").read_text())
    timesyncd_settings = (HERE / "timesyncd.conf").read_text()
    write_text(stage / "usr/lib/systemd/timesyncd.conf.d/hafw.conf", timesyncd_settings)
    (stage / "etc/hafw").mkdir()
    share = stage / "usr/share"
    write_text(share / "bash-completion/completions/hafwctl", completion.bash())
    write_text(share / "zsh/vendor-completions/_hafwctl", completion.zsh())
    write_text(share / "fish/vendor_completions.d/hafwctl.fish", completion.fish())
    hafwd = Path(sys.executable).parent / "hafwd"
    for name, page in manual.pages(hafwd, upstream).items():
        section = name.rpartition(".")[2]
        write_gzipped(share / f"man/man{section}/{name}.gz", page)
    for name in ("hafw-leased", "hafw-syncd", "hafw-raftd"):
        (share / f"man/man8/{name}.8.gz").symlink_to("hafwd.8.gz")
    docs = share / "doc/hafw"
    add_manual(docs)
    write_text(docs / "copyright", copyright_text(stage))
    date = formatdate(source_date())
    changes = CHANGELOG.format(version, upstream, MAINTAINER, date)
    write_gzipped(docs / "changelog.gz", changes)
    write_text(share / "lintian/overrides/hafw", (HERE / "lintian-overrides").read_text())


def add_manual(docs: Path) -> None:
    """Copy the README, the changelog, the manual and the examples into the directory `docs`."""
    top_pages = (ROOT / "README.md", ROOT / "CHANGELOG.md")
    for source in (*top_pages, *ROOT.glob("docs/**/*"), *ROOT.glob("examples/**/*")):
        if source.is_file() and source.suffix not in (".py", ".pyc"):
            copy = docs / packaged(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(
                relinked(source).encode() if source.suffix == ".md" else source.read_bytes()
            )
    examples = re.findall(
        r"^```yaml\n(.*?)^```",
        (docs / "operating/install.md").read_text(),
        re.MULTILINE | re.DOTALL,
    )
    for name, example in zip(("cluster.yaml", "policy.yaml"), examples, strict=True):
        write_text(docs / "examples" / name, example)


def packaged(source: Path) -> Path:
    """Return a file's path in the package's documentation, which has no level ``docs/``."""
    return source.relative_to(ROOT / "docs" if source.is_relative_to(ROOT / "docs") else ROOT)


def relinked(page: Path) -> str:
    """Return the text of a page, with its relative links adjusted to the package's layout."""

    def adjust(link: re.Match[str]) -> str:
        target = (page.parent / link[0]).resolve()
        return os.path.relpath(packaged(target), packaged(page).parent)

    return re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", adjust, page.read_text())


def write_text(file: Path, text: str) -> None:
    """Write a text file, and create its directory if necessary."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def write_gzipped(file: Path, text: str) -> None:
    """Write a text file compressed with gzip, reproducibly, and create its directory if
    necessary.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(gzip.compress(text.encode(), mtime=0))


def copyright_text(stage: Path) -> str:
    """Return the package's copyright file: hafw's own text and each bundled package's licence."""
    lines = [(HERE / "copyright").read_text().rstrip()]
    for file in sorted((stage / HOME).glob("lib/*/site-packages/*.dist-info/METADATA")):
        metadata = message_from_string(file.read_text())
        if metadata["Name"] == "hafw":
            continue
        classifiers = [
            c.rpartition(" :: ")[2]
            for c in metadata.get_all("Classifier", [])
            if c.startswith("License")
        ]
        license_ = (
            metadata["License-Expression"]
            or ", ".join(classifiers)
            or metadata["License"]
            or "see its files"
        )
        lines += ["", f"{metadata['Name']} {metadata['Version']}: {license_.splitlines()[0]}"]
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
                entry.get("expression") or entry["license"].get("id") or entry["license"]["name"]
                for entry in part.get("licenses", [])
            ]
            licenses = f": {', '.join(names)}" if names else ""
            found.add(f"{part['name']} {part.get('version', '')}".strip() + licenses)
    return sorted(found)


def depends(python: tuple[int, int]) -> list[str]:
    """Return the package's Debian dependencies, apart from essential packages."""
    # The codec was linked against this machine's C library.
    libc = run("dpkg-query", "-W", "-f", "${Version}", "libc6").partition("-")[0]
    time64 = "t64" if python >= (3, 12) else ""  # From Debian 13 on.
    major, minor = python
    libraries = ["libgcc-s1", "libstdc++6"]  # For pydantic-core and the bundled libzmq.
    if uses_system_libraries(python):
        libraries += ["libzmq5 (>= 4.3.5)", "python3-cryptography (>= 43)"]
    return [
        *("adduser", "conntrack", "iproute2", "libnftables1", f"libssl3{time64}", "nftables"),
        *("ethtool", "kmod", "libbpf1", "libnetfilter-queue1", "libnfnetlink0", "netbase"),
        "tzdata",
        *libraries,
        f"libc6 (>= {libc})",
        # Not a range of `python3`: a release upgrade of Debian would then remove hafw. The old
        # interpreter stays installed beside the new one for as long as a package depends on it.
        f"python{major}.{minor}",
    ]


def write_control_files(stage: Path, version: str, python: tuple[int, int]) -> None:
    """Write the DEBIAN directory: the control file, maintainer scripts and checksums."""
    inside = [p for p in sorted(stage.rglob("*")) if p.is_file() and not p.is_symlink()]
    directory = stage / "DEBIAN"
    directory.mkdir()
    for script in ("postinst", "prerm", "postrm"):
        shutil.copyfile(HERE / script, directory / script)
        (directory / script).chmod(0o755)
    conffiles = ("etc/default/hafw", NEEDRESTART_FILE, APPARMOR_FILE)
    (directory / "conffiles").write_text("".join(f"/{name}\n" for name in conffiles))
    text = CONTROL.format(
        version=version,
        architecture=run("dpkg", "--print-architecture"),
        maintainer=MAINTAINER,
        size=sum(path.stat().st_size for path in inside) // 1024,
        depends=", ".join(depends(python)),
        summary=PROJECT["description"],
    )
    (directory / "control").write_text(text)
    sums = [f"{hashlib.md5(p.read_bytes()).hexdigest()}  {p.relative_to(stage)}\n" for p in inside]
    (directory / "md5sums").write_text("".join(sums))


if __name__ == "__main__":
    main()
