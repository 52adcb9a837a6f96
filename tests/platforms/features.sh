#!/usr/bin/env bash
# Tries the features that depend on the kernel, on the mount at $KOS_MOUNT: features.sh FEATURE…
set -euo pipefail
tools=${CARGO_TARGET_DIR:?make sets it}
scratch=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$scratch"' EXIT
head -c 9M /dev/urandom >"$scratch/data"

mappings() {
    python3 -S - <<'PYTHON'
import mmap, os
cached = os.open("file", os.O_CREAT | os.O_RDWR)
os.ftruncate(cached, 1 << 20)
pages = mmap.mmap(cached, 0)
pages[70_000:70_004] = b"mill"
os.pwrite(os.open("file", os.O_WRONLY), b"k", 70_003)
assert pages[70_000:70_004] == os.pread(cached, 4, 70_000) == b"milk"
PYTHON
    [ "$(sqlite3 db 'pragma journal_mode=wal; create table t(x); insert into t values (7); select x from t' | xargs)" = "wal 7" ]
}

# A process keeps loading a mapped page while another writes the file, as the readers and the writer of LMDB do.
mapped_writes() {
    python3 -S - <<'PYTHON'
import mmap, os, signal, time
size = 64 * mmap.PAGESIZE
file = os.open("file", os.O_CREAT | os.O_RDWR)
os.pwrite(file, bytes(size), 0)
pages = mmap.mmap(file, size, prot=mmap.PROT_READ)
reader = os.fork()
while reader == 0:
    pages[-1]
    time.sleep(0.003)
try:
    for count in range(1, 100):
        os.pwrite(file, bytes([count]) * size, 0)
        assert pages[-1] == count, f"the mapping lacks write {count}"
finally:
    os.kill(reader, signal.SIGKILL)
    os.wait()
PYTHON
}

# A second mount of the standalone node caches the names of directories, while the first changes those directories.
cached_names() {
    local second
    second=$(mktemp -d)
    mount-kosfs /var/lib/kosfs/kos.sock "$second" -o rw,state=/var/lib/kosfs
    mkdir -p kept/mounted
    mount -t tmpfs none "$second/mem/cached_names/kept/mounted"
    python3 -S - "$PWD" "$second/mem/cached_names" <<'PYTHON'
import os, sys
first, second = sys.argv[1:]
def inode(name):
    """Resolves the name often enough for the kernel to cache it."""
    (found,) = {os.stat(f"{second}/{name}/.").st_ino for _ in range(20)}
    return found
os.chdir(f"{second}/kept")
os.mkdir(f"{first}/current")
for count in range(10):
    inode("kept")
    os.mkdir(f"{first}/kept/{count}")
    inode(f"kept/{count}")
    assert os.getcwd() == f"{second}/kept" and os.path.ismount("mounted")
    old = inode("current")
    os.rename(f"{first}/current", f"{first}/old-{count}")
    assert not os.path.exists(f"{second}/current")
    os.mkdir(f"{first}/current")
    assert inode(f"old-{count}") == old != inode("current")
# The second mount itself moves its working directory onto a cached name.
inode("current")
os.rename(f"{second}/kept", f"{second}/current")
inode("current")
assert os.getcwd() == f"{second}/current" and os.path.ismount("mounted")
PYTHON
    umount --recursive "$second"
    rmdir "$second"
}

job() {
    local sandbox
    for sandbox in full light; do
        # Unlike mv, ln does not copy a file if Landlock refuses to move it.
        kos submit --wait --sandbox=$sandbox -- sh -ec "mkdir -p $sandbox/a $sandbox/b; cd $sandbox; touch a/file; ln a/file b"
    done
}

bucket() {
    mkdir -p "$scratch/s3/bucket/in" out
    cp "$scratch/data" "$scratch/s3/bucket/in"
    env -i "$tools/conda/rclone/bin/rclone" serve s3 --quiet --config /dev/null --addr 127.0.0.1:9100 --auth-key test,test "$scratch/s3" &
    timeout 120 bash -c 'until (: </dev/tcp/127.0.0.1/9100) 2>/dev/null; do sleep 0.5; done'
    local -x AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test
    kos upstream "$PWD/in" s3://bucket/in --endpoint http://127.0.0.1:9100
    cp in/data out
    kos export "$PWD/out" s3://bucket/out --endpoint http://127.0.0.1:9100
    kos export --wait "$PWD/out"
    cmp "$scratch/data" "$scratch/s3/bucket/out/data"
    [ "$(find in out -type f -printf "%p ")" = "in/data out/data " ]
}

for feature; do
    mkdir "${KOS_MOUNT:?}/mem/$feature"
    cd "$KOS_MOUNT/mem/$feature"
    "$feature"
    echo "features: $feature: ok after $SECONDS s"
done
