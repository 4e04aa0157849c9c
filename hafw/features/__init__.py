"""The features of hafwd. Each has one directory, whose `components` adds it to hafwd."""
