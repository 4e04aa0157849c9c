# Copy the configuration into hafw_directory.
- name: Copy the configuration
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ hafw_directory }}/{{ 'cluster.yaml' if item == hafw_cluster_file else '' }}"
    # YAML files may have passwords. Unprivileged workers read some of the other files.
    mode: "{{ '0600' if item == hafw_cluster_file or item is search('[.]ya?ml$') else '0644' }}"
    directory_mode: "0755"
    # A witness gets its later files from the gateways.
    force: "{{ hafw_is_gateway }}"
  loop: "{{ (hafw_policy_files if hafw_is_gateway else []) + [hafw_cluster_file] }}"
  register: hafw_copy
  changed_when: hafw_copy is changed and hafw_directory == '/etc/hafw'
