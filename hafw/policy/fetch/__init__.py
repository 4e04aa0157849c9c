"""The unprivileged worker that downloads address lists and resolves their host names."""
