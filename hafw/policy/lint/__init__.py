"""Warnings about policies that are valid but probably not what the author meant. Pure."""
