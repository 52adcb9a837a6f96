# build.sh defines kos_version and kos_tree, which holds the finished files.
%global __os_install_post %{nil}
%global _build_id_links none
%global debug_package %{nil}

Name: kosfs
Version: %{kos_version}
Release: 1
Summary: Distributed POSIX filesystem with a built-in job scheduler
License: Apache-2.0
Requires: fuse3, attr, acl, /usr/bin/curl
Recommends: ca-certificates, clang

%description
kosfs pools the RAM and disks of a cluster and mounts them at /kos.
To start it now and at every boot, run: systemctl enable --now kosfs

%install
cp -a "%{kos_tree}/." "%{buildroot}"

%post
%include %{_sourcedir}/hooks.sh
after_install /usr/bin

%preun
%include %{_sourcedir}/hooks.sh
if [ "$1" = 0 ]; then
    before_removal /usr/bin
    disable_service
fi

%postun
%include %{_sourcedir}/hooks.sh
reload_units

%files
%defattr(-,root,root)
%config(noreplace) /etc/kosfs.toml
/usr/bin/*
/usr/sbin/*
/usr/lib/systemd/*/*
/usr/share/bash-completion/completions/*
/usr/share/doc/kosfs
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man1/*
/usr/share/zsh/site-functions/*
