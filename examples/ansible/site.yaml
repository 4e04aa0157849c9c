# Run on all nodes of one cluster at once: at the first start they wait for each other.
- name: Run hafw
  hosts: hafw
  gather_facts: false
  any_errors_fatal: true
  roles: [hafw]
