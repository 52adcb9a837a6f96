#!/usr/bin/env bash
# Unpacks Debian packages of any architecture, without installing anything: debian-unpack.sh ARCH DIR MODE PACKAGE…
# The mode `all` includes all dependencies. The mode `kernel` takes the image that a kernel's metapackage stands for.
# The mode `backport` takes packages from bookworm-backports, without their dependencies.
set -euo pipefail
arch=$1 directory=$2 mode=$3
shift 3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$directory" "$work"/{lists/partial,partial}
cd "$work"
options=(-o "APT::Architecture=$arch" -o "APT::Architectures=$arch" -o "APT::Sandbox::User=$(id -un)" -o Debug::NoLocking=true
    -o "Dir::State::Lists=$work/lists" -o Dir::State::status=/dev/null -o "Dir::Cache=$work" -o "Dir::Cache::Archives=$work")
if [ "$mode" = backport ]; then
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Codename: bookworm' | sed -n 1p)
    echo "deb $mirror bookworm-backports main" >sources.list
    options+=(-o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=-)
fi
apt-get -qq "${options[@]}" update
case $mode in
all) apt-get -qq "${options[@]}" install --download-only --no-install-recommends "$@" ;;
kernel) apt-cache "${options[@]}" depends "$@" | grep -oP 'Depends: \Klinux-image-.*' | xargs apt-get -qq "${options[@]}" download ;;
backport) apt-get -qq "${options[@]}" download "$@" ;;
*) echo "debian-unpack: the mode must be all, kernel or backport, not '$mode'" >&2 && exit 2 ;;
esac
for name in bin sbin lib; do
    mkdir -p "$directory/usr/$name"
    ln -sfn "usr/$name" "$directory/$name"
done
for package in ./*.deb; do dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$directory"; done
