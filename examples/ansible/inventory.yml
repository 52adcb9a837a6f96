# The first machine of the group creates the cluster. Do not move another machine into its place before it has joined.
kosfs:
  hosts:
    gpu1:
      # The address that the cluster uses for a machine. The first machine's defaults to that of its default route, and the others
      # default to their addresses on the same network.
      # kosfs_address: 10.1.0.1
    gpu2:
    gpu3:
  vars:
    # The Debian package from `make dist`, on the machine that runs Ansible.
    kosfs_package: ../../dist/kosfs_0.5.0-1_amd64.deb
    # The contents of /etc/kosfs.toml. A host can override it, for example to name its own disks or rack.
    kosfs_config:
      state: [/disk1/kosfs, /disk2/kosfs]
      tier-ram: 16G
