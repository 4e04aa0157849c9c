"""Read a QR code from a terminal or from its modules, with a library that did not make it."""

import re

import zxingcpp

SCALE = 4


def decode_terminal(output):
    """Return the text in the QR code that an output draws with half blocks."""
    lines = re.sub(r"\x1b\[[\d;]*m", "", output).replace("\r", "").split("\n")
    width = max(len(line) for line in lines if "█" in line)
    drawn = [line for line in lines if len(line) == width and set(line) <= set(" ▀▄█")]
    halves = [(line, dark) for line in drawn for dark in ("▀█", "▄█")]
    return decode_modules(["".join("01"[cell in dark] for cell in line) for line, dark in halves])


def decode_modules(rows):
    """Return the text in a QR code whose rows have 1 for a dark module."""
    pixels = bytearray()
    for row in rows:
        pixels += b"".join((b"\0" if cell == "1" else b"\xff") * SCALE for cell in row) * SCALE
    image = memoryview(pixels).cast("B", (len(rows) * SCALE, len(rows[0]) * SCALE))
    # Some rows of a random code would pass for a bar code.
    (code,) = zxingcpp.read_barcodes(image, zxingcpp.BarcodeFormat.QRCode, try_invert=False)
    return code.text
