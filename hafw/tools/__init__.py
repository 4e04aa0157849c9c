"""What hafwctl does to a machine or to other programs' files: setup, doctor and importers."""
