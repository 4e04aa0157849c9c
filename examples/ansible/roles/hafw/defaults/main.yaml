# docs/operating/scripting.md describes these variables. All paths are on the control machine.
hafw_package: hafw.deb
hafw_node: "{{ inventory_hostname_short }}"
hafw_cluster_file: cluster.yaml
hafw_policy_files: [policy.yaml]
hafw_keys: keys
hafw_lists: {}
hafw_allow_restart: false
