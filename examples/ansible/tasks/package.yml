- name: Copy the package
  ansible.builtin.copy:
    src: "{{ kosfs_package }}"
    dest: /var/cache/kosfs.deb
    mode: "0644"

# On a running machine, the package replaces the daemon without unmounting.
- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/kosfs.deb
    install_recommends: "{{ kosfs_install_recommends | default(true) }}"
  register: package
