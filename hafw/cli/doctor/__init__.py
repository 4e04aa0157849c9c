"""The command `hafwctl doctor` and its output. The checks are in `hafw.tools.doctor`."""
