# shellcheck shell=sh
# Removes what create.sh has made: remove.sh NAME
ip link del "$1" 2>/dev/null || true
[ ! -e "/run/netns/$1" ] || ip netns del "$1"
