//! Tests of tasks that run in a container image.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_kernels::{Image, Task};

use crate::fixture::{ExecutorFixture, USER, read};

const PROGRAMS: [&str; 6] = ["/bin/sh", "/bin/cat", "/bin/ls", "/usr/bin/id", "/bin/touch", "/bin/sleep"];

/// Creates a minimal root filesystem with a shell, a few utilities and their libraries.
fn root(at: &Path) {
    let script = format!(
        "mkdir -p {0}/bin {0}/data {0}/tmp && cp {1} {0}/bin/ && for lib in $(ldd {1} | grep -o '/[^ :]*' | sort -u); do \
         mkdir -p {0}/$(dirname $lib) && cp -L $lib {0}/$lib; done; echo image > {0}/data/whose; ln -s data/whose {0}/whose",
        at.display(),
        PROGRAMS.join(" ")
    );
    assert!(Command::new("bash").args(["-c", &script]).status().expect("bash").success());
}

fn with_image(fixture: &ExecutorFixture, path: PathBuf, script: &str) -> Task {
    let home = fixture.mount_path("home");
    fs::create_dir_all(&home).expect("directory");
    chown(&home, Some(USER), Some(USER)).expect("chown");
    let image = Image {
        path,
        home,
        program_at: None,
        begins_there: true,
        mounts: Vec::new(),
        overrides_except: None,
    };
    let task = Task { image: Some(image), ..fixture.script("") };
    Task { argv: ["/bin/sh", "-c", script].map(str::to_owned).into(), ..task }
}

pub(crate) fn image_replaces_host_root(fixture: &ExecutorFixture) {
    let at = fixture.mount_path("image");
    root(&at);
    let mount = fixture.mount_path("").display().to_string();
    let secret = fixture.dirs().state().join("secret").display().to_string();
    let script = format!(
        "cat /whose; id -u; ls /; for file in /etc/passwd {secret}; do cat $file 2>/dev/null && echo sees $file; done
         for file in /x /data/x /etc/x /bin/sh; do touch $file 2>/dev/null && echo writes $file; done
         touch /tmp/own /dev/shm/own && echo more > {mount}/home/made && cat /kos/home/made
         cat /proc/sys/kernel/ostype; echo x > /dev/null && ls /dev/null"
    );
    let seen = fixture.output(&with_image(fixture, at.clone(), &script));
    let lines: Vec<_> = seen.lines().collect();
    assert_eq!(lines[..2], ["image", &USER.to_string()], "{seen}");
    let top: Vec<_> = lines[2..].iter().copied().take_while(|line| *line != "more").collect();
    assert!(top.contains(&"kos") && top.contains(&"data") && !top.contains(&"root"), "{seen}");
    assert!(!seen.contains("sees") && !seen.contains("writes"), "{seen}");
    assert_eq!(lines[lines.len() - 3..], ["more", "Linux", "/dev/null"], "{seen}");
    assert_eq!(
        fs::read_dir(&at).expect("lists").count(),
        fs::read_dir(&at)
            .expect("lists")
            .filter(|entry| {
                let name = entry.as_ref().expect("entry").file_name();
                ["bin", "data", "tmp", "lib", "lib64", "usr", "whose"].iter().any(|own| name == *own)
            })
            .count(),
        "nothing was made in the image"
    );
}

pub(crate) fn an_archive_is_unpacked_once(fixture: &ExecutorFixture) {
    let (at, archive) = (fixture.mount_path("root"), fixture.mount_path("image.tar"));
    root(&at);
    let pack = || {
        let done = Command::new("tar").arg("-C").arg(&at).arg("-cf").arg(&archive).arg(".").status();
        assert!(done.expect("tar").success());
    };
    pack();
    assert_eq!(fixture.output(&with_image(fixture, archive.clone(), "cat /whose")), "image\n");
    let unpacked = fixture.mount_path("home/.cache/kosfs-images");
    let named = || {
        let mut names: Vec<_> =
            fs::read_dir(&unpacked).expect("lists").map(|entry| entry.expect("entry").path()).collect();
        names.sort();
        names
    };
    let first = named();
    assert_eq!(first.len(), 1, "{first:?}");
    fs::write(first[0].join("rootfs/data/whose"), "unpacked\n").expect("write");
    let mut task = with_image(fixture, archive.clone(), "cat /whose");
    // The unpacked image must be usable even if `reads` excludes the rest of the mount.
    task.reads = vec![fixture.mount_path("image.tar")];
    assert_eq!(fixture.output(&task), "unpacked\n");
    fs::write(at.join("data/whose"), "next\n").expect("write");
    pack();
    assert_eq!(fixture.output(&with_image(fixture, archive, "cat /whose")), "next\n");
    assert_eq!(named().len(), 2);
}

pub(crate) fn image_is_opened_with_submitter_permissions(fixture: &ExecutorFixture) {
    let at = fixture.mount_path("closed");
    root(&at);
    assert!(Command::new("chmod").arg("700").arg(&at).status().expect("chmod").success());
    let refused = |path: PathBuf, why: &str| {
        let task = with_image(fixture, path, "cat /whose");
        let ended = fixture.run(&task);
        assert!(ended.exit == 126 && ended.reason.contains(why), "{why}: {ended:?} {}", read(&task.stderr));
    };
    refused(at, "ermission denied");
    refused(fixture.mount_path("none"), "No such file");
    refused("/usr".into(), "must exist on kosfs");
    fs::write(fixture.mount_path("text"), "x".repeat(2000)).expect("write");
    refused(fixture.mount_path("text"), "not a valid image archive");
    let left = fs::read_dir(fixture.mount_path("home/.cache/kosfs-images")).expect("lists").count();
    assert_eq!(left, 0, "a failed unpack leaves nothing behind");
}

fn run_in(dir: &Path, script: &str) {
    assert!(Command::new("bash").args(["-ec", script]).current_dir(dir).status().expect("bash").success());
}

pub(crate) fn image_has_hosts_with_and_without_network(fixture: &ExecutorFixture) {
    let at = fixture.mount_path("image");
    root(&at);
    let hosts =
        |network| fixture.output(&Task { network, ..with_image(fixture, at.clone(), "cat /etc/hosts") });
    assert!(hosts(false).starts_with("127.0.0.1 localhost\n"));
    assert_eq!(hosts(true), read("/etc/hosts".as_ref()));
    run_in(&at, "mkdir etc; touch etc/resolv.conf; printf '127.0.0.9 own' > etc/hosts");
    assert!(hosts(false).starts_with("127.0.0.9 own\n127.0.0.1 localhost\n"));
    assert_eq!(hosts(true), read("/etc/hosts".as_ref()));
}

pub(crate) fn apptainer_directory_starts_through_its_scripts(fixture: &ExecutorFixture) {
    let at = fixture.mount_path("image");
    root(&at);
    run_in(
        &at,
        r#"printf '#!/bin/sh\nOWN=set exec "$@"' > exec; install -D exec .singularity.d/actions/exec"#,
    );
    assert_eq!(fixture.output(&with_image(fixture, at, "echo $OWN")), "set\n");
}

pub(crate) fn oci_layout_directory_is_unpacked(fixture: &ExecutorFixture) {
    root(&fixture.mount_path("root"));
    let save = r#"mkdir -p oci/blobs/sha512; cd oci; echo '{"imageLayoutVersion":"1.0.0"}' > oci-layout
        blob() { cat > new; sum=$(sha512sum new | cut -c-128); mv new blobs/sha512/$sum; echo "{\"digest\":\"sha512:$sum\"}"; }
        config=$(echo '{"config":{"WorkingDir":"/not/there"}}' | blob)
        layer=$(tar -C ../root -c . | blob)
        echo "{\"manifests\":[$(echo "{\"config\":$config,\"layers\":[$layer]}" | blob)]}" > index.json"#;
    for version in ["first", "second"] {
        fs::write(fixture.mount_path("root/data/whose"), version).expect("write");
        run_in(&fixture.mount_path(""), save);
        let task = with_image(fixture, fixture.mount_path("oci"), "pwd; cat /whose");
        assert_eq!(fixture.output(&task), format!("/not/there\n{version}"));
    }
}
