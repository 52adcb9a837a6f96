#!/usr/bin/env bash
# Runs one image in each format that buildah, skopeo and Apptainer (if it is installed) write. Needs root.
set -euo pipefail
export PATH=${CARGO_TARGET_DIR:?}/release:$PATH
root=$(mktemp -d)
export KOS_MOUNT=$root/mnt KOS_STATE=$root/state
trap 'cd /; kos down --wipe </dev/null >/dev/null; rm -rf --one-file-system "$root"' EXIT
kos up --tier-ram 256M --web off >/dev/null
buildah() { command buildah --root "$root/storage" --runroot "$root/run" --storage-driver vfs "$@"; }

# The second layer deletes a file of the first. Neither contains the working directory.
container=$(buildah from scratch)
files=$(buildah mount "$container")
for file in /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*'); do install -D "$file" "$files$file"; done
touch "$files/deleted"
container=$(buildah from --pull-never "$(buildah commit --quiet "$container")")
files=$(buildah mount "$container")
rm "$files/deleted"
echo "[ ! -e /deleted ] && echo \$GREETING" >"$files/program"
buildah config --env GREETING=hello --workingdir /missing --cmd '/bin/sh /program' "$container"
image=$(buildah commit --quiet "$container")

cd "$KOS_MOUNT/mem"
for format in docker-archive oci-archive oci; do
    buildah push --quiet "$image" "$format:buildah-$format"
    skopeo copy --quiet docker-archive:buildah-docker-archive "$format:skopeo-$format"
done
skopeo copy --quiet --dest-compress-format zstd docker-archive:buildah-docker-archive oci:skopeo-zstd
gzip --keep skopeo-docker-archive
if command -v apptainer >/dev/null; then
    build() { apptainer --silent build --disable-cache "$@" oci-archive:buildah-oci-archive >/dev/null; }
    build apptainer.sif
    build --mksquashfs-args '-comp zstd' apptainer-zstd.sif
    build --sandbox apptainer-sandbox
else
    echo "apptainer: skipped, because it is not installed"
fi

for name in *; do
    echo "image = \"$PWD/$name\"" >"../jobs/$name"
    timeout 120 kos wait "$name" || { kos logs --err "$name"; exit 1; }
    kos logs "$name" | diff - <(echo hello)
    echo "$name: ok"
done
