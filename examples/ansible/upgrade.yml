# Installs kosfs_package on one machine at a time, while programs and jobs keep running.
# When you no longer need to roll back, run `kos upgrade --finish` on any machine.
- name: Upgrade the machines in turn
  hosts: kosfs
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Start from a healthy cluster
      ansible.builtin.import_tasks: tasks/await-health.yml

    - name: Install the new package
      ansible.builtin.import_tasks: tasks/package.yml

    # The package only warns if it cannot replace the daemon, so that the installation can complete.
    - name: Replace the daemon if the package could not
      ansible.builtin.command: kos upgrade
      when: "'previous version is still running' in package.stdout | default('') + package.stderr | default('')"

    - name: End with a healthy cluster
      ansible.builtin.import_tasks: tasks/await-health.yml
