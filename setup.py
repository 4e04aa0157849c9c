"""What pyproject.toml cannot say: the version, which comes from git, and the native codec.

Without Cython or a C compiler the installation still succeeds, and syncd runs its reference codec.
"""

import os
import runpy
import sys
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

SECURE = ["-U_FORTIFY_SOURCE", "-D_FORTIFY_SOURCE=3", "-fstack-protector-strong"]
COMPILE = ["-std=gnu11", "-O2", "-fPIC", "-fvisibility=hidden", "-Wall", "-Wextra", *SECURE]
# What Cython itself writes trips over these two.
QUIET = ["-Wno-unused-parameter", "-Wno-missing-field-initializers"]
LINK = ["-Wl,-z,relro,-z,now", "-Wl,-z,noexecstack"]
SLOW = """
************************************************************************
hafw is built WITHOUT THE NATIVE CODEC, because {}.
Replication will cost several times the CPU. Debian has what is missing:
apt-get install gcc libc6-dev python3-dev
************************************************************************
"""


class BuildCodec(build_ext):
    def run(self) -> None:
        super().run()
        for extension in self.extensions:
            if not Path(self.get_ext_fullpath(extension.name)).exists():
                sys.stderr.write(SLOW.format("it could not be compiled"))


def extensions() -> list[Extension]:
    try:
        from Cython.Build import cythonize
    except ImportError:
        sys.stderr.write(SLOW.format("there is no Cython"))
        return []
    codec = Extension(
        "sync.native._codec",
        ["sync/native/_codec.pyx"],
        extra_compile_args=[*COMPILE, *QUIET],
        extra_link_args=LINK,
    )
    built: list[Extension] = cythonize([codec], build_dir="build/cython", quiet=True)
    for extension in built:
        extension.optional = True  # cythonize() does not carry it over.
    return built


def version() -> str:
    """Return HAFW_VERSION if it is set, as for a build without git history."""
    if given := os.environ.get("HAFW_VERSION"):
        return given
    root = Path(__file__).resolve().parent
    return str(runpy.run_path(str(root / "hafw/version.py"))["source_version"](root))


setup(version=version(), ext_modules=extensions(), cmdclass={"build_ext": BuildCodec})
