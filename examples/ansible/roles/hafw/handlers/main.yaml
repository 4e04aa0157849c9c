# A restart must wait for the other nodes and stop at a failure, so the role leaves it to an operator.
- name: Ask for a rolling restart
  ansible.builtin.debug:
    msg: >-
      {{ hafw_node }} still runs with the previous package. Do a rolling restart:
      /usr/share/doc/hafw/operating/operate.md
  when: hafw_service is not changed
