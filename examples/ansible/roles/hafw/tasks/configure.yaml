- name: Check a temporary copy, also in check mode
  when: hafw_leads
  check_mode: false
  diff: false
  block:
    - name: Create a temporary directory
      ansible.builtin.tempfile:
        path: /run
        state: directory
      register: hafw_draft
      changed_when: false

    - name: Copy the site directory
      ansible.builtin.copy:
        src: "{{ hafw_site }}/"
        dest: "{{ hafw_draft.path }}/"
        mode: "0600"
        directory_mode: "0700"
      changed_when: false

    - name: Check the site directory
      ansible.builtin.command: /usr/sbin/hafwctl check {{ hafw_draft.path }}
      changed_when: false

- name: Install the files that a node needs to start
  ansible.builtin.import_tasks: files.yaml
  when: hafw_active.rc != 0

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

# --force, because the control machine's files replace any change that was made on a gateway.
- name: Let all nodes test the revision
  ansible.builtin.command: /usr/sbin/hafwctl config apply {{ hafw_draft.path }} --force --dry-run --json
  when: hafw_asks
  check_mode: false
  register: hafw_plan
  changed_when: ansible_check_mode and hafw_plan.rc == 0 and (hafw_plan.stdout | from_json).changed

- name: Refuse a restart that is not allowed
  ansible.builtin.fail:
    msg: This change restarts the nodes, one at a time. To allow that, add -e hafw_allow_restart=true
  when: hafw_asks and (hafw_plan.stdout | from_json).restart | length > 0 and not hafw_allow_restart | bool

- name: Refuse a risk that is not allowed
  ansible.builtin.fail:
    msg: "{{ (hafw_plan.stdout | from_json).risks | join('; ') }}. To allow that, add -e hafw_allow_risks=true"
  when: hafw_asks and (hafw_plan.stdout | from_json).risks | length > 0 and not hafw_allow_risks | bool

- name: Install the files on the running gateways
  ansible.builtin.import_tasks: files.yaml
  when: hafw_is_gateway and hafw_active.rc == 0

- name: Apply the revision
  ansible.builtin.command: >-
    /usr/sbin/hafwctl config apply {{ hafw_draft.path }} --force --json
    {{ '--yes' if hafw_allow_restart | bool or hafw_allow_risks | bool else '' }}
  when: hafw_leads and not ansible_check_mode
  register: hafw_apply
  changed_when: hafw_apply.rc == 0 and (hafw_apply.stdout | from_json).changed

# --yes allows an empty list. It is left out otherwise, so that hafwctl refuses a lockout.
- name: Replace the live lists
  ansible.builtin.command:
    cmd: >-
      /usr/sbin/hafwctl set replace {{ item | quote }} --from - --json
      {{ '--dry-run' if ansible_check_mode else '' }} {{ '' if hafw_lists[item] else '--yes' }}
    stdin: "{{ hafw_lists[item] | join('\n') }}\n"
  loop: "{{ hafw_lists | list }}"
  # In check mode, a list of the new revision does not exist yet.
  when: hafw_asks and hafw_plan is not changed
  check_mode: false
  register: hafw_replace
  changed_when: (hafw_replace.stdout | from_json).changed is not false
