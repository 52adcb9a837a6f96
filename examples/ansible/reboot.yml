# Reboots the machines one at a time, each as soon as the cluster can do without it. If the play fails, the current
# machine stays in maintenance until that expires, or until you run `kos maintenance end`.
- name: Reboot the machines in turn
  hosts: kosfs
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    earlier: "{{ before.stdout | from_json }}"
    drains: "{{ earlier.maintenance | default([]) | selectattr('machine', 'eq', earlier.stop.machine) | selectattr('until', 'none') | list }}"
  tasks:
    - name: Find out whether the machine is in maintenance already
      ansible.builtin.command: kos status --json
      register: before
      failed_when: before.rc not in [0, 4]
      changed_when: false

    # The command fails if a job must not be restarted. The next task then waits for that job.
    - name: Begin the maintenance, and move the jobs
      ansible.builtin.command: kos maintenance begin --reason reboot --for 4h --within {{ kosfs_move_within | default('5m') | quote }}
      register: begun
      failed_when: begun.rc != 0 and 'cannot move' not in begun.stderr

    - name: Wait until the machine may be stopped
      ansible.builtin.command: kos maintenance check --wait --timeout 3h
      changed_when: false

    - name: Reboot
      ansible.builtin.reboot:
        reboot_timeout: 1800
        test_command: systemctl is-active kosfs

    - name: End the maintenance
      ansible.builtin.command: kos maintenance end
      when: not drains

    # A machine that was drained without an expiry, for example because of a faulty GPU, must still get no jobs.
    - name: Restore the earlier maintenance
      ansible.builtin.command: kos maintenance begin --for none --reason={{ item.reason | quote }}
      loop: "{{ drains }}"

    - name: Wait for the repair of the data that was written meanwhile
      ansible.builtin.import_tasks: tasks/await-health.yml
