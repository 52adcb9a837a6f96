#!/bin/bash
# Installs kosfs from the tarball, runs a job, upgrades in place, reboots and uninstalls.
# shellcheck source-path=SCRIPTDIR source=lib.sh
. /root/lib.sh
installer=/root/unpacked/install.sh
case $boot in
1)
    mkdir /root/unpacked
    tar --extract --strip-components 1 --file /root/kosfs.tar.gz --directory /root/unpacked
    no "$installer" --prefix /opt
    no "$installer" --uninstall
    [ -z "$(find /usr/local -type f)" ]
    "$installer"
    is kosfs.service inactive
    systemctl enable --now kosfs
    echo kept >/kos/mem/file
    job=$(kos submit --wait -- /bin/cat /kos/mem/file)
    [ "$(kos logs "$job")" = kept ]
    mount -t kosfs /var/lib/kosfs/kos.sock /mnt
    [ "$(cat /mnt/mem/file)" = kept ]
    umount /mnt
    echo "== tarball: the service starts and runs a job"
    echo '# edited' >>/etc/kosfs.toml
    before=$(grep -o '"pid":[0-9]*' /var/lib/kosfs/run.json)
    {
        "$installer" </dev/null
        [ "$(cat)" = kept ]
    } </kos/mem/file
    [ "$(grep -o '"pid":[0-9]*' /var/lib/kosfs/run.json)" != "$before" ]
    echo "== tarball: a second installation replaces the daemon while a file is open"
    systemctl reboot || true # The shutdown may kill this command.
    ;;
2)
    eventually is kosfs.service active
    [ "$(cat /kos/mem/file)" = kept ]
    "$installer" --uninstall
    no grep --silent fabricd /proc/[0-9]*/comm
    [ -z "$(find /usr/local -type f)" ]
    [ ! -e /sbin/mount.kosfs ]
    grep -qx '# edited' /etc/kosfs.toml
    echo "== tarball: uninstalling leaves only the data and the configuration"
    apt install -o Dpkg::Options::=--force-confold /root/kosfs.deb
    no "$installer"
    systemctl start kosfs
    [ "$(cat /kos/mem/file)" = kept ]
    echo "== tarball: the package opens the same data, and the installer does not overwrite the package"
    echo "all passed"
    systemctl poweroff || true # The shutdown may kill this command.
    ;;
esac
