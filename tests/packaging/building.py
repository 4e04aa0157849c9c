"""To build from what git tracks, as a stranger would."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def run(*argv, cwd=None):
    return subprocess.run(
        [str(part) for part in argv], capture_output=True, text=True, cwd=cwd, check=False
    )


def tracked(*under, root=ROOT):
    """Files that git tracks. An empty list would make every comparison with it pass."""
    done = run("git", "-C", root, "ls-files", "-z", *under)
    assert done.returncode == 0, done.stderr
    return done.stdout.split("\0")[:-1]


def copy_tree(tree):
    """What git tracks: a stale build folder in the tree must not leak into what is built."""
    for name in tracked():
        source = ROOT / name
        if source.exists():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            (tree / name).write_bytes(source.read_bytes())
    return tree


def build_wheel(source, out, *environment):
    """Of a tree or an sdist; returns the file and what was said."""
    done = run(
        "env", *environment, sys.executable, "-m", "pip", "wheel", "-v", "--no-deps",
        "--no-build-isolation", "-w", out, source,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    (built,) = out.glob("hafw-*.whl")
    return built, done.stdout + done.stderr


def build_sdist(tree, out):
    """`tree`: an empty folder to build in."""
    code = "import sys; from setuptools.build_meta import build_sdist; build_sdist(sys.argv[1])"
    done = run(sys.executable, "-c", code, out, cwd=copy_tree(tree))
    assert done.returncode == 0, done.stderr
    (built,) = out.glob("hafw-*.tar.gz")
    return built
