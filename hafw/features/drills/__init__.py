"""Drill reports as HTML pages, and the scheduled drills of a real node."""
