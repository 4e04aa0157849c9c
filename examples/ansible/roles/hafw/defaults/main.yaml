# docs/operating/scripting.md describes these variables. All paths are on the control machine.
hafw_package: hafw.deb
hafw_node: "{{ inventory_hostname_short }}"
hafw_site: "{{ playbook_dir }}/site"
hafw_cluster_file: "{{ hafw_site }}/cluster.yaml"
hafw_keys: keys
hafw_lists: {}
hafw_allow_restart: false
hafw_allow_risks: false
