# shellcheck shell=sh
# Creates a local node's network namespace and its link to the host: create.sh NAME HOST_ADDRESS NODE_ADDRESS
command -v ip >/dev/null || { echo "the ip command is missing; install iproute2" >&2; exit 1; }
if ip link show "$1" >/dev/null 2>&1; then exit; fi
taken=$(ip route show root 247.0.0.0/8 match "$3")
[ -z "$taken" ] || { echo "this machine has another route to $3: $taken" >&2; exit 1; }
ip netns del "$1" 2>/dev/null || true # a container that was started again has its name still
trap 'ip netns del "$1"' EXIT
ip netns add "$1"
ip link add "$1" type veth peer name eth0 netns "$1"
ip address add "$2" peer "$3" dev "$1"
ip link set "$1" up
ip -n "$1" address add "$3" peer "$2" dev eth0
ip -n "$1" link set lo up # a node that ends calls itself
ip -n "$1" link set eth0 up
# The nodes reach each other through the host, unless a container forbids that setting.
if [ -w "/proc/sys/net/ipv4/conf/$1/forwarding" ]; then
    echo 1 >"/proc/sys/net/ipv4/conf/$1/forwarding"
    ip -n "$1" route add "${2%.*}.0/24" via "$2"
fi
trap - EXIT
