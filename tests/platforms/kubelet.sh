#!/usr/bin/env bash
# Tests the CSI driver under a real kubelet, API server and containerd. They run in a guest without a network
# adapter, because a kubelet changes the kernel's settings and control groups.
set -euo pipefail
: "${KOS_GUEST:?run this through tests/platforms/guest.sh}"
examples=$(cd "$(dirname "$0")/../../examples/kubernetes" && pwd)
runtime=${CARGO_TARGET_DIR:?}/guest/containers/usr
export PATH=$CARGO_TARGET_DIR/conda/kubernetes/bin:$PATH KUBECONFIG=/tmp/kube/config
trap 'kubectl get events; tail /tmp/kube/*.log' ERR
mkdir -p /tmp/{lib,kube/{bin,image/bin}}
mount --bind /tmp/lib /var/lib
mount --make-rshared /
cd /tmp/kube
ln -s "$runtime"/{bin/{etcd,ctr,containerd*},sbin/runc} bin
PATH=$PWD/bin:$PATH
ip link add eth0 type dummy
ip address add 192.0.2.1/24 dev eth0
ip link set eth0 up

start() { "$@" >"$1.log" 2>&1 & }
await() {
    local deadline=$((SECONDS + 600))
    until "$@" >await.log 2>&1; do
        [ $SECONDS -lt $deadline ] || return
        sleep 3
    done
    echo "kubelet: after $SECONDS s: $*"
}

start_kubernetes() {
    start etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
        --listen-peer-urls http://127.0.0.1:2380
    openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
    echo test,admin,admin,system:masters >tokens
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 192.0.2.1 \
        --cert-dir certs --token-auth-file tokens --disable-admission-plugins ServiceAccount --watch-cache=false \
        --allow-privileged --service-account-issuer test --service-account-{key,signing-key}-file=accounts.key
    cat >config <<END
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", certificate-authority: certs/apiserver.crt}}]
users: [{name: test, user: {token: test}}]
END
    printf 'version = 2\n[plugins."io.containerd.grpc.v1.cri"]\nsandbox_image = "localhost/shell:1"\ndisable_apparmor = true\n' >containerd.toml
    start containerd --config containerd.toml
    await curl -sf --cacert certs/apiserver.crt --oauth2-bearer test https://127.0.0.1:6443/readyz
    start kube-controller-manager --kubeconfig config --controllers persistentvolume-binder --leader-elect=false --secure-port 0
    start kubelet --kubeconfig config --address 127.0.0.1 --node-ip 192.0.2.1 --resolv-conf /dev/null
}

import_image() {
    cp /bin/busybox image/bin/sh
    tar -cf layer.tar -C image .
    cat >image.json <<END
{"architecture": "amd64", "os": "linux", "config": {"Cmd": ["/bin/sh", "-c", "sleep 1d"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c-64)"]}}
END
    echo '[{"Config": "image.json", "RepoTags": ["localhost/shell:1"], "Layers": ["layer.tar"]}]' >manifest.json
    tar -c manifest.json image.json layer.tar | ctr --namespace k8s.io images import -
}

pod() { # NAME SCRIPT
    cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  nodeName: guest
  hostNetwork: true
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes: [{name: work, persistentVolumeClaim: {claimName: work}}, {name: models, persistentVolumeClaim: {claimName: models}}]
  containers:
    - name: main
      image: localhost/shell:1
      imagePullPolicy: Never
      command: [/bin/sh, -ec, '$2']
      volumeMounts: [{name: work, mountPath: /work}, {name: models, mountPath: /models}]
END
}

kos up --web off --tier-ram 64M
mkdir /kos/mem/{models,work}
echo weights >/kos/mem/models/file
start_kubernetes
import_image
await test -d /var/lib/kubelet/plugins_registry
start kos csi --register
{
    sed -s '1i ---' "$examples"/{driver,directory}.yaml
    sed '1s/.*/---/; s/models/work/; s/ReadOnlyMany/ReadWriteMany/; /readOnly/d' "$examples/directory.yaml"
    # shellcheck disable=SC2016 # The pod's shell expands the variable.
    pod writer 'n=0; until [ -e /work/stop ]; do echo $((n += 1)); sleep 0.2; done >/work/log'
    pod reader 'until [ -s /work/log ]; do sleep 1; done; touch /models/new 2>/work/refusal || cp /models/file /work/copy'
} | kubectl create --validate=false -f -
await grep -x weights /kos/mem/work/copy
grep 'Read-only file system' /kos/mem/work/refusal

# An upgrade needs a program that differs from the running one.
mkdir next
cp /usr/local/bin/{kos,fabricd,mount-kosfs} next
daemon() { grep -o '"leader_pid": *[0-9]*' /kos/sys/status; }
old_daemon=$(daemon)
next/kos upgrade
[ "$(daemon)" != "$old_daemon" ]
await grep -x "$(($(wc -l </kos/mem/work/log) + 10))" /kos/mem/work/log
touch /kos/mem/work/stop
kubectl wait --timeout 10m '--for=jsonpath={.status.phase}=Succeeded' pod/writer pod/reader
seq "$(wc -l </kos/mem/work/log)" | cmp - /kos/mem/work/log
kubectl get nodes --show-labels | grep -F csi.kosfs/mounted=true
await sh -c '! grep kubernetes.io~csi /proc/mounts'
kos down --wipe
