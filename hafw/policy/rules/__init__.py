"""The part of the policy compiler that builds the filter chains from the policy's rules."""
