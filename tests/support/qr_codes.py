"""Read a QR code from a terminal's text, with a library that did not make it."""

import re

import zxingcpp

SCALE = 4


def decode_terminal(output):
    """Return the text in the QR code that an output draws with half blocks."""
    lines = re.sub(r"\x1b\[[\d;]*m", "", output).replace("\r", "").split("\n")
    width = max(len(line) for line in lines if "█" in line)
    drawn = [line for line in lines if len(line) == width and set(line) <= set(" ▀▄█")]
    pixels = bytearray()
    for line in drawn:
        for dark in ("▀█", "▄█"):
            row = b"".join((b"\0" if cell in dark else b"\xff") * SCALE for cell in line)
            pixels += row * SCALE
    image = memoryview(pixels).cast("B", (len(drawn) * 2 * SCALE, width * SCALE))
    (code,) = zxingcpp.read_barcodes(image, try_invert=False)
    return code.text
