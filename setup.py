"""The parts of the build that pyproject.toml cannot express: version, BPF programs, native codec.

The BPF programs need clang, and the build fails without it. Without Cython or a C compiler the
build still succeeds, hafw-syncd uses its reference codec, and hafw-leased sends no pulses.
"""

import os
import runpy
import sys
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent
SECURE = ["-U_FORTIFY_SOURCE", "-D_FORTIFY_SOURCE=3", "-fstack-protector-strong"]
COMPILE = ["-std=gnu11", "-O2", "-g0", "-fPIC", "-fvisibility=hidden", *SECURE]
# The code that Cython generates triggers the last two warnings.
WARNINGS = ["-Wall", "-Wextra", "-Wno-unused-parameter", "-Wno-missing-field-initializers"]
LINK = ["-Wl,-z,relro,-z,now", "-Wl,-z,noexecstack"]
SLOW = """
************************************************************************
hafw is built WITHOUT THE NATIVE CODEC, because {}.
It can only run a witness. For a gateway, run on Debian:
apt-get install gcc libc6-dev python3-dev
************************************************************************
"""


class BuildWithBpf(build_py):
    """The build step that copies the Python packages and compiles the BPF programs into them."""

    def run(self) -> None:
        super().run()
        build_bpf = runpy.run_path(str(ROOT / "bpf/build.py"))["build"]
        build_bpf(ROOT if self.editable_mode else Path(self.build_lib), force=True)


class BuildCodec(build_ext):
    """The build step that compiles the native codec, and warns if that fails."""

    def run(self) -> None:
        for extension in self.extensions:
            extension.sources = generate_c(extension)
        super().run()
        paths = [self.get_ext_fullpath(extension.name) for extension in self.extensions]
        if not all(Path(path).exists() for path in paths):
            sys.stderr.write(SLOW.format("it could not be compiled"))


def generate_c(extension: Extension) -> list[str]:
    """Run Cython and return the C files. This is slow, and an sdist does not need it."""
    from Cython.Build import cythonize

    (generated,) = cythonize([extension], build_dir="build/cython", quiet=True)
    return list(generated.sources)


def extensions() -> list[Extension]:
    """Return the native modules as optional extensions, or none if Cython is missing."""
    if os.environ.get("HAFW_SKIP_NATIVE"):  # For the pure wheel, and for `make install`.
        return []
    try:
        import Cython  # noqa: F401
    except ImportError:
        sys.stderr.write(SLOW.format("there is no Cython"))
        return []
    return [
        Extension(
            name,
            [name.replace(".", "/") + ".pyx"],
            extra_compile_args=[*COMPILE, *WARNINGS],
            extra_link_args=LINK,
            optional=True,
        )
        for name in ("sync.native._codec", "cluster.native._pulses")
    ]


def version() -> str:
    """Return the sources' version, or HAFW_VERSION if it is set for a build without history."""
    if given := os.environ.get("HAFW_VERSION"):
        return given
    return str(runpy.run_path(str(ROOT / "hafw/base/version.py"))["source_version"](ROOT))


setup(
    version=version(),
    ext_modules=extensions(),
    cmdclass={"build_py": BuildWithBpf, "build_ext": BuildCodec},
)
