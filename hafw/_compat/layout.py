"""The released layout of tables that are too wide for the terminal."""

from collections.abc import Sequence

from hafw.status.layout import GAP, paragraph


def records(heads: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> list[str]:
    """Lay out a table as one paragraph for each row, with the heading before each value."""
    lines = []
    for row in rows:
        words = [f"{head} {cell}" for head, cell in zip(heads[1:], row[1:], strict=True)]
        lines += paragraph(f"{row[0]}: {', '.join(words)}", width, rest=GAP)
    return lines
