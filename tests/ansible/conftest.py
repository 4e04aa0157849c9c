"""The role installs the package that the packaging tests build."""

from tests.packaging.conftest import built, deb, wheel  # noqa: F401
