- name: Wait until the cluster is healthy
  ansible.builtin.command: kos status
  register: status
  until: status.rc == 0
  retries: "{{ (kosfs_health_seconds | default(3600) | int / 5) | int }}"
  delay: 5
  changed_when: false
