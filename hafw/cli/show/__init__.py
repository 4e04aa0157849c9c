"""Output formatting: tables for people, shells and programs, and the cluster's overview."""
