- name: Look up the node in cluster.yaml
  ansible.builtin.set_fact:
    hafw_is_gateway: "{{ hafw_cluster.nodes[hafw_node].role | default('gateway') == 'gateway' }}"
  vars:
    hafw_cluster: "{{ lookup('ansible.builtin.file', hafw_cluster_file) | from_yaml }}"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ hafw_package }}"
    dest: /var/cache/hafw.deb
    mode: "0644"
  register: hafw_package_copy

- name: End a check here, because the other tasks need that package
  ansible.builtin.meta: end_host
  when: ansible_check_mode and hafw_package_copy is changed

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

- name: Copy cluster.yaml
  ansible.builtin.copy:
    src: "{{ hafw_cluster_file }}"
    dest: /etc/hafw/cluster.yaml
    mode: "0600"
    validate: /usr/sbin/hafwctl check %s
  notify: Ask for a rolling restart

- name: Copy the policy and the files that it names
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /etc/hafw/
    # The policy may have URLs with passwords. Unprivileged workers read some of the other files.
    mode: "{{ '0600' if item is search('[.]ya?ml$') else '0644' }}"
    directory_mode: "0755"
  loop: "{{ hafw_policy_files }}"
  when: hafw_is_gateway
  register: hafw_policy_copy

- name: Check the policy
  ansible.builtin.command: /usr/sbin/hafwctl check /etc/hafw/cluster.yaml
  when: hafw_is_gateway
  changed_when: false

- name: Start hafwd
  ansible.builtin.systemd_service:
    name: hafwd
    enabled: true
    state: started
  register: hafw_service

- name: Run the handlers before an apply that may need the restart
  ansible.builtin.meta: flush_handlers

- name: Wait until the cluster can agree on a change
  ansible.builtin.command: /usr/sbin/hafwctl status --json
  register: hafw_status
  until: (hafw_status.stdout | from_json).raft | default([]) | rejectattr('read_only') | list | length > 0
  retries: 60
  delay: 1
  when: hafw_is_gateway and not ansible_check_mode
  changed_when: false
  failed_when: false

# In check mode new files were not copied and hafwd was not started, so there is nothing to ask.
- name: Change the whole cluster from its first gateway
  when:
    - inventory_hostname in hafw_gateways[:1]
    - not (ansible_check_mode and (hafw_policy_copy is changed or hafw_service is changed))
  vars:
    hafw_gateways: >-
      {{ ansible_play_batch | map('extract', hostvars) | selectattr('hafw_is_gateway')
         | map(attribute='inventory_hostname') | list }}
    hafw_options: --json {{ '--dry-run' if ansible_check_mode else '' }}
  block:
    - name: Apply the policy
      ansible.builtin.command: /usr/sbin/hafwctl policy apply {{ hafw_options }}
      check_mode: false
      register: hafw_apply
      changed_when: hafw_apply.rc == 0 and hafw_apply.stdout | from_json | map(attribute='changed') is any

    # --yes allows an empty list. It is left out otherwise, so that hafwctl refuses a lockout.
    - name: Replace the live lists
      ansible.builtin.command:
        cmd: /usr/sbin/hafwctl set replace {{ item | quote }} --from - {{ hafw_options }} {{ '' if hafw_lists[item] else '--yes' }}
        stdin: "{{ hafw_lists[item] | join('\n') }}\n"
      loop: "{{ hafw_lists | list }}"
      check_mode: false
      register: hafw_replace
      changed_when: (hafw_replace.stdout | from_json).changed is not false
