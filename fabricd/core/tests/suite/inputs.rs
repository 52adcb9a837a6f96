//! Tests of the search for a job's sealed input files. The search must respect the permissions of the user
//! who submitted the job.

use kos_core::job::{InputFinder, NAMES_MAX, describe_cached_share, find_image, spec};
use kos_types::{Cred, FileKind, Ino, Op, ROOT, SetAttr, SetSize, Submitter};

use crate::fs::Fs;

fn link(fs: &mut Fs, parent: Ino, name: &str, target: &str) {
    let (name, target) = (name.into(), target.into());
    let (kind, cred) = (FileKind::Symlink, Cred { uid: 7, gid: 8 });
    fs.attr_of(Op::Create { parent, name, kind, mode: 0o777, umask: 0, cred, rdev: 0, target });
}

fn sealed(fs: &mut Fs, parent: Ino, name: &str, size: u64) -> Ino {
    let ino = fs.create(parent, name, FileKind::File);
    fs.attr_of(Op::SetAttr { ino, set: SetAttr { size: Some(SetSize { size }), ..SetAttr::default() } });
    fs.set_xattr(ino, b"user.kos.seal", b"1").expect("sealed");
    ino
}

fn chmod(fs: &mut Fs, ino: Ino, mode: u32) {
    fs.attr_of(Op::SetAttr { ino, set: SetAttr { mode: Some(mode), ..SetAttr::default() } });
}

fn user(uid: u32, cwd: &str) -> Submitter {
    Submitter { uid, gid: uid, groups: Vec::new(), cwd: cwd.into(), env: Vec::new() }
}

/// Returns the sizes of the sealed files that user `uid` can read at or below `path`.
fn sizes(fs: &Fs, uid: u32, path: &str) -> Vec<u64> {
    let finder = InputFinder { tables: &fs.tables, mount: "/mnt/k", user: &user(uid, "") };
    finder.sealed(path).expect("reads").files.iter().map(|(_, size)| *size).collect()
}

#[test]
fn sealed_files_are_found_at_a_path_and_below_it() {
    let mut fs = Fs::new();
    let mem = fs.create(ROOT, "data", FileKind::Dir);
    let set = fs.create(mem, "set", FileKind::Dir);
    let below = fs.create(set, "below", FileKind::Dir);
    sealed(&mut fs, below, "far", 30);
    sealed(&mut fs, set, "near", 20);
    fs.create(set, "open", FileKind::File);
    link(&mut fs, mem, "latest", "./set/../set");
    link(&mut fs, mem, "whole", "/kos/mem/data/latest/near");
    link(&mut fs, mem, "ring", "ring");
    link(&mut fs, mem, "out", "/etc");
    for path in ["/kos/mem/data/set", "/mnt/k/mem/data/set/", "/kos/mem/data/latest"] {
        assert_eq!(sizes(&fs, 7, path), [20, 30], "{path}");
    }
    assert_eq!(sizes(&fs, 7, "/kos/mem/data/whole"), [20]);
    for none in [
        "/kos/mem/data/set/open",
        "/kos/mem/data/none",
        "/kos/mem/data/ring",
        "/kos/mem/data/out",
        "/kosmos/mem/data/set",
        "/etc",
        "/kos",
        "/kos/sys",
    ] {
        assert_eq!(sizes(&fs, 7, none), [], "{none}");
    }
}

#[test]
fn unreadable_files_are_not_reported() {
    let mut fs = Fs::new();
    let own = fs.create(ROOT, "own", FileKind::Dir);
    let file = sealed(&mut fs, own, "file", 9);
    chmod(&mut fs, own, 0o711);
    chmod(&mut fs, file, 0o644);
    assert_eq!((sizes(&fs, 9, "/kos/mem/own"), sizes(&fs, 9, "/kos/mem/own/file")), (vec![], vec![9]));
    chmod(&mut fs, own, 0o700);
    assert_eq!(
        (
            sizes(&fs, 9, "/kos/mem/own/file"),
            sizes(&fs, 7, "/kos/mem/own/file"),
            sizes(&fs, 0, "/kos/mem/own")
        ),
        (vec![], vec![9], vec![9])
    );
}

#[test]
fn input_search_is_bounded() {
    let mut fs = Fs::new();
    let dir = fs.create(ROOT, "dir", FileKind::Dir);
    for name in 0..NAMES_MAX + 9 {
        fs.create(dir, &name.to_string(), FileKind::File);
    }
    let finder = InputFinder { tables: &fs.tables, mount: "/kos", user: &user(7, "") };
    assert_eq!(finder.sealed("/kos/mem/dir").expect("reads").names, NAMES_MAX);
}

#[test]
fn a_job_names_its_inputs() {
    let mut fs = Fs::new();
    let own = fs.create(ROOT, "own", FileKind::Dir);
    let project = fs.create(own, "project", FileKind::Dir);
    fs.create(project, "script", FileKind::File);
    fs.create(ROOT, "script", FileKind::File);
    let inputs = |text: &str, cwd: &str| {
        let user = user(7, cwd);
        let finder = InputFinder { tables: &fs.tables, mount: "/kos", user: &user };
        let spec = spec::parse(text.as_bytes()).unwrap_or_else(|why| panic!("{text}: {why}"));
        finder.inputs(&spec, b"script").expect("reads")
    };
    let cwd = "/kos/mem/own/project";
    assert_eq!(inputs("#!/bin/sh\n", cwd), [cwd]);
    assert_eq!(inputs("#!/bin/sh\n", "/kos/mem"), [""; 0], "shared directories are not inputs");
    assert_eq!(inputs("#!/bin/sh\n", "/root/project/x"), [""; 0]);
    assert_eq!(inputs("#!/bin/sh\n", "/kos/mem/own"), [""; 0], "the script is not there");
    assert_eq!(
        inputs("#!/bin/sh\n#KOS --reads=/kos/mem/a --writes=/kos/mem/b\n", cwd),
        ["/kos/mem/a", "/kos/mem/b"]
    );
    assert_eq!(inputs("command = ['/kos/mem/tools/run', '/kos/mem/x/y']", cwd), ["/kos/mem/tools"]);
    assert_eq!(inputs("command = ['python3', '/kos/mem/p/train.py']", cwd), ["/kos/mem/p"]);
    assert_eq!(inputs("command = ['/usr/bin/wc', '/kos/mem/p/text']", cwd), [""; 0]);
    assert_eq!(
        inputs("kernel = 'add'\nargs = ['/kos/mem/a', 500, '/kos/mem/c']", cwd),
        ["/kos/mem/a", "/kos/mem/c"]
    );
}

#[test]
fn cached_share_is_described() {
    assert_eq!(describe_cached_share(0, 0), "");
    assert_eq!(describe_cached_share(0, 4999), "none of its data, 5 kB");
    assert_eq!(describe_cached_share(120_900_000, 300_000_000), "120 of 300 MB of its data");
    assert_eq!(describe_cached_share(40_000_000_000, 40_000_000_000), "all of its data, 40 GB");
}

#[test]
fn kubernetes_job_uses_image_stored_on_the_mount() {
    let job = |image: &str, command: &str| {
        let text = format!(
            "apiVersion: batch/v1\nkind: Job\nspec:\n  template:\n    spec:\n      containers:\n      - image: {image}\n{command}"
        );
        text.into_bytes()
    };
    let mut fs = crate::job::start();
    let typed = "mkdir -p /kos/mem/images/acme; docker save acme/app:1 -o /kos/mem/images/acme/app:1";
    for command in ["", "        command: [x]\n"] {
        let refused =
            crate::job::submit(&mut fs, "k", &job("acme/app:1", command), None).expect_err("no image");
        assert!(refused.to_string().contains(typed), "{refused}");
    }
    let images = fs.create(ROOT, "images", FileKind::Dir);
    let acme = fs.create(images, "acme", FileKind::Dir);
    for name in ["app:1", "tagged:latest", "untagged"] {
        fs.create(acme, name, FileKind::Dir);
    }
    for (named, stored) in [
        ("app:1", Some("app:1")),
        ("tagged", Some("tagged:latest")),
        ("untagged:latest", Some("untagged")),
        ("app", None),
        ("untagged:1", None),
    ] {
        let text = job(&format!("acme/{named}"), "");
        let found = find_image(&fs.tables, &spec::parse(&text).expect("a job"), &user(7, "")).expect("reads");
        assert_eq!(found, stored.map(|name| format!("/kos/mem/images/acme/{name}")));
        assert_eq!(crate::job::submit(&mut fs, "k", &text, None).is_ok(), stored.is_some(), "{named}");
    }
}
