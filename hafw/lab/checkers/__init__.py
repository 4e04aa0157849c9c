"""Checkers that detect split brain independently of hafw's own daemons."""
