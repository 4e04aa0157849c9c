# Copy cluster.yaml and the policy into /etc/hafw. Only a revision brings the services' files.
- name: Copy the configuration
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /etc/hafw/{{ 'cluster.yaml' if item == hafw_cluster_file else '' }}
    # YAML files may have passwords. Unprivileged workers read some of the other files.
    mode: "{{ '0600' if item == hafw_cluster_file or item is search('[.]ya?ml$') else '0644' }}"
    directory_mode: "0755"
    # A witness gets its later files from the gateways.
    force: "{{ hafw_is_gateway }}"
  loop: >-
    {{ (hafw_policy_files.files | map(attribute='path') | sort if hafw_is_gateway else [])
       + [hafw_cluster_file] }}
