# shellcheck shell=sh
# The steps that the Debian package, the RPM and the tarball's installer share. build.sh includes this file in each.

has_systemd() { [ -d /run/systemd/system ]; }

reload_units() { ! has_systemd || systemctl daemon-reload; }

# Keeps updatedb from reading every directory of the cluster each night, on every machine. It has no drop-in directory.
exclude_from_updatedb() {
    [ ! -f /etc/updatedb.conf ] || grep -q '^ *PRUNEFS *=.*fuse\.kosfs' /etc/updatedb.conf ||
        sed -i --follow-symlinks 's/^ *PRUNEFS *= *"/&fuse.kosfs fuseblk.kosfs /' /etc/updatedb.conf
}

# Replaces a running service without unmounting. A service that is not running is not started.
after_install() { # BIN_DIRECTORY
    exclude_from_updatedb || echo "kosfs: cannot add kosfs to PRUNEFS in /etc/updatedb.conf" >&2
    reload_units
    if has_systemd && systemctl --quiet is-active kosfs.service; then
        "$1/kos" upgrade || echo "kosfs: the previous version is still running; follow the advice above, and then run: kos upgrade" >&2
    fi
}

# Stops the service, or a node that was started by hand. The data is kept.
before_removal() { # BIN_DIRECTORY
    ! has_systemd || systemctl stop kosfs.service
    # The exit status 3 means that nothing was running.
    message=$("$1/kos" down 2>&1) || [ $? = 3 ] || echo "kosfs: a node may still be running: $message" >&2
}

disable_service() { rm -f /etc/systemd/system/multi-user.target.wants/kosfs.service; }
