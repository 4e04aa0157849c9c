- name: Look up the node in cluster.yaml
  ansible.builtin.set_fact:
    hafw_is_gateway: "{{ hafw_cluster.nodes[hafw_node].role | default('gateway') == 'gateway' }}"
  vars:
    hafw_cluster: "{{ lookup('ansible.builtin.file', hafw_cluster_file) | from_yaml }}"

- name: List the policy's files and directories
  ansible.builtin.find:
    paths: "{{ hafw_site }}"
    file_type: any
    excludes: [cluster.yaml, services, secrets, README*, LICENSE*, "*.md", "*~"]
  delegate_to: localhost
  become: false
  register: hafw_policy_files

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ hafw_package }}"
    dest: /var/cache/hafw.deb
    mode: "0644"
  register: hafw_package_copy

- name: End a check here, because the other tasks need that package
  ansible.builtin.meta: end_host
  when: ansible_check_mode and hafw_package_copy is changed

- name: Ask whether hafwd runs
  ansible.builtin.command: systemctl is-active hafwd
  register: hafw_active
  check_mode: false
  changed_when: false
  failed_when: false

# A BACKUP may have no route to the mirror. That matters only if the next task lacks a dependency.
- name: Refresh apt's lists
  ansible.builtin.apt:
    update_cache: true
    update_cache_retries: 1
  when: hafw_package_copy is changed or hafw_active.rc != 0
  changed_when: false
  ignore_errors: true

- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/hafw.deb
  notify: Ask for a rolling restart

- name: Name the node
  ansible.builtin.lineinfile:
    path: /etc/default/hafw
    regexp: ^HAFW_NODE=
    line: HAFW_NODE={{ hafw_node }}

- name: Create the directory of the keys
  ansible.builtin.file:
    path: /etc/hafw/{{ hafw_node }}
    state: directory
    mode: "0700"

# An existing key is kept, because hafwctl key rotate may have replaced it.
- name: Copy the keys that are missing
  ansible.builtin.copy:
    src: "{{ hafw_keys }}/{{ item }}.key"
    dest: /etc/hafw/{{ hafw_node }}/{{ item }}.key
    mode: "0600"
    force: false
  loop: "{{ ['lease', 'raft'] + (['sync'] if hafw_is_gateway else []) }}"
  diff: false

- name: Configure the cluster from its first gateway
  any_errors_fatal: true
  vars:
    hafw_gateways: >-
      {{ ansible_play_batch | map('extract', hostvars) | selectattr('hafw_is_gateway')
         | map(attribute='inventory_hostname') | list }}
    hafw_leads: "{{ inventory_hostname in hafw_gateways[:1] }}"
    # In check mode, a stopped hafwd is not started.
    hafw_asks: "{{ hafw_leads and (hafw_active.rc == 0 or not ansible_check_mode) }}"
  block:
    - name: Check, install and apply the configuration
      ansible.builtin.import_tasks: configure.yaml
  always:
    - name: Remove the temporary copy
      ansible.builtin.file:
        path: "{{ hafw_draft.path }}"
        state: absent
      when: hafw_draft.path is defined
      check_mode: false
      diff: false
      changed_when: false
