"""The schema of `shaping` in cluster.yaml."""

from __future__ import annotations

from typing import Self

from hafw.base.errors import Violation
from hafw.config.fields import Model, raise_problems
from hafw.config.pydantic_shim import Field, model_validator

SHAPED_MAX = 16
_MBIT_MIN = 0.1
_MBIT_MAX = 100_000


class ShapingConfig(Model):
    """The rates of the line behind the segment, provider or device NAME. hafw keeps the line's
    queue short with cake, and shares the line fairly among the hosts. Stay 5 to 10 % below the
    rates that you measure.
    """

    upload_mbit: float | None = Field(
        None, ge=_MBIT_MIN, le=_MBIT_MAX, description="The rate towards the line, in Mbit/s."
    )
    download_mbit: float | None = Field(
        None, ge=_MBIT_MIN, le=_MBIT_MAX, description="The rate from the line, in Mbit/s."
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that there is a rate."""
        if not (self.upload_mbit or self.download_mbit):
            raise_problems([Violation("", "give `upload_mbit`, `download_mbit` or both")])
        return self
