"""hafwctl doctor: the command, and its text. The checks are in `hafw.doctor`."""
