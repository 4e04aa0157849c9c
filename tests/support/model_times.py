"""Print the model's CPU time for growing policies: ``python -m tests.support.model_times``."""

import json
import random
import resource
import sys
import time

from hafw.config.document import parse_document
from hafw.policy.lint.warnings import lint
from hafw.policy.reader import validate_policy
from hafw.policy.testing.proof import prove_tests
from tests.support.random_policies import CLUSTERS

INSIDE = {"lan": "192.0.2", "guest": "10.0.2", "dmz": "10.0.3"}


def policy_of(count):
    """Return a policy with rules for single hosts and ports, a fifth of which refuse."""
    rng = random.Random(count)
    rules = [{"from": "wan", "to": ["any", "self"], "source": "listed", "action": "drop"}]
    for _ in range(count - 1):
        origin, target = rng.sample(list(INSIDE), 2)
        rule = {"from": origin, "to": target, rng.choice(["tcp", "udp"]): rng.randrange(1, 2000)}
        rule["source"] = f"{INSIDE[origin]}.{rng.randrange(8) * 32}/27"
        rule["destination"] = f"{INSIDE[target]}.{rng.randrange(3, 250)}"
        rules.append(rule | {"action": "accept" if rng.random() < 0.8 else "drop"})
    listed = [".".join(str(rng.randrange(20, 99)) for _ in range(3)) for _ in range(2 * count)]
    return {
        "zones": {name: [name] for name in (*INSIDE, "wan")},
        "addresses": {"listed": [f"{network}.0/24" for network in listed]},
        "rules": rules,
        "nat": {"dnat": [{"from": "wan", "tcp": 443, "to": "10.0.3.10"}]},
        "tests": [{"from": "wan", "to": ["lan", "guest"], "expect": "refused"}],
    }


def main():
    cluster = CLUSTERS["site"]
    for count in map(int, sys.argv[1:] or (50, 500, 5000)):
        policy = validate_policy(parse_document("p", json.dumps(policy_of(count))), cluster)
        began = time.process_time()
        [proof] = prove_tests(policy, cluster)
        proven = time.process_time()
        warnings = [found for found in lint(policy, cluster) if "because" in found]
        sys.stdout.write(
            f"{count} rules: proof {proven - began:.2f} s ({proof.reason or 'proven'}), checks "
            f"{time.process_time() - proven:.2f} s {warnings or ''}, "
            f"{resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024} MB\n"
        )


if __name__ == "__main__":
    main()
