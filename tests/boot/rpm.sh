#!/bin/bash
# Checks the RPM's files and scripts with Debian's rpm. That rpm knows no installed packages, so the RPM's
# dependencies are not checked.
# shellcheck source-path=SCRIPTDIR source=lib.sh
. /root/lib.sh
rpm() { command rpm --force-debian --dbpath /var/lib/rpm --nodeps "$@"; }
rpm --install /root/kosfs.rpm
is kosfs.service inactive
systemctl enable --now kosfs
echo kept >/kos/mem/file
rpm --reinstall /root/kosfs.rpm
is kosfs.service active
job=$(kos submit --wait -- /bin/cat /kos/mem/file)
[ "$(kos logs "$job")" = kept ]
rpm --erase kosfs
no grep --silent fabricd /proc/[0-9]*/comm
[ ! -e /usr/bin/kos ]
[ -e /var/lib/kosfs/kosfs-state ]
echo "== rpm: installed, reinstalled while running, ran a job, and removed"
echo "all passed"
systemctl poweroff || true # The shutdown may kill this command.
