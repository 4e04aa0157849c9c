"""An exact model of what a compiled policy does with first packets (ADR 0086).

Importing any module of this package loads oxidd, so daemons must not import it.
"""
