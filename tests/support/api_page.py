"""The examples of docs/reference/python-api.md."""

import re
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/python-api.md"


def examples():
    return re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
