"""Importing this module does once, in the warm worker, what each fork would otherwise repeat.

pydantic builds a validator at its first use, which takes longer than validating a small policy.
"""

from hafw.config.model import ClusterConfig
from hafw.policy.schema.conditions import Service
from hafw.policy.schema.model import Policy, Rule

for model in (ClusterConfig, Policy, Rule, Service):
    model.model_rebuild()
