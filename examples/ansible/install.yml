# Installs kosfs and forms a cluster. A second run changes nothing, except that it adds new machines and disks.
# Other changes of kosfs_config take effect at a machine's next start.
- name: Install kosfs
  hosts: kosfs
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    founder: "{{ groups.kosfs[0] }}"
    founder_listen: "{{ '--listen=' ~ hostvars[founder].kosfs_address | quote if hostvars[founder].kosfs_address is defined else '' }}"
    own_listen: "{{ '--listen=' ~ kosfs_address | quote if kosfs_address is defined else '' }}"
    data_dirs: "{{ [kosfs_config.state | default('/var/lib/kosfs')] | flatten }}"
  tasks:
    - name: Look for an installed package
      ansible.builtin.stat:
        path: /usr/bin/kos
      register: installed

    # upgrade.yml replaces an installed package, one machine at a time.
    - name: Install the package
      ansible.builtin.import_tasks: tasks/package.yml
      when: not installed.stat.exists

    - name: Write the configuration
      ansible.builtin.copy:
        dest: /etc/kosfs.toml
        mode: "0644"
        content: |
          {% for key, value in kosfs_config | dictsort %}
          {{ key }} = {{ value | to_json(ensure_ascii=false) }}
          {% endfor %}
      register: configuration

    - name: Make the service wait for the configured disks
      ansible.builtin.systemd:
        daemon_reload: true
      when: configuration.changed

    # A stopped machine reports its membership too, unless its data directory is encrypted.
    - name: Find out which machines have joined
      ansible.builtin.command: kos status --json
      register: own_status
      failed_when: own_status.rc not in [0, 3, 4]
      changed_when: false

    - name: Note the machines that have not joined
      ansible.builtin.set_fact:
        is_member: "{{ (own_status.stdout | from_json).is_member is not false }}"

    - name: Refuse to create a second cluster
      ansible.builtin.assert:
        that: hostvars[founder].is_member or not is_member
        fail_msg: "{{ founder }} is not in the cluster. Put a machine that has joined first in the inventory."
        quiet: true

    - name: Start the first machine
      ansible.builtin.systemd:
        name: kosfs
        state: started
      when: inventory_hostname == founder

    - name: Join the other machines
      when: not is_member and inventory_hostname != founder
      block:
        - name: Create a token
          ansible.builtin.command: kos init --json {{ founder_listen }}
          delegate_to: "{{ founder }}"
          throttle: 1
          register: invitation
          no_log: true

        # `kos down` hands the processes over to systemd, which would otherwise end them with this login at shutdown.
        - name: Join
          ansible.builtin.shell:
            cmd: >-
              kos join {{ own_listen }} --token-file - {{ (invitation.stdout | from_json).address | quote }}
              && kos down && systemctl start kosfs
            stdin: "{{ (invitation.stdout | from_json).token }}"
          throttle: 1

    - name: Start kosfs now and at boot
      ansible.builtin.systemd:
        name: kosfs
        state: started
        enabled: true

    - name: List the disks
      ansible.builtin.command: kos disk --json
      register: disks
      changed_when: false

    - name: Add the disks that the machine has never used
      ansible.builtin.command: kos disk add {{ item | quote }}
      loop: "{{ data_dirs[1:] | difference((disks.stdout | from_json).disks | map(attribute='dir')) }}"

    - name: Check the result
      ansible.builtin.import_tasks: tasks/await-health.yml
