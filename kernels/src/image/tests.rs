//! Tests of unpacking container images, including hostile and corrupted images.

use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};
use tempfile::TempDir;

use super::*;

/// A tar entry: its type, its name, and its contents or link target.
type TarEntry<'a> = (EntryType, &'a str, &'a str);

const FILE: EntryType = EntryType::Regular;
const DIR: EntryType = EntryType::Directory;
const LINK: EntryType = EntryType::Symlink;

fn tar(entries: &[TarEntry<'_>]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for &(kind, name, text) in entries {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(if kind == DIR { 0o755 } else { 0o4710 });
        header.set_mtime(1_000_000);
        // Write the name directly, because the `tar` crate rejects the hostile paths that these tests need.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        let text = if matches!(kind, EntryType::Symlink | EntryType::Link) {
            header.as_old_mut().linkname[..text.len()].copy_from_slice(text.as_bytes());
            ""
        } else {
            text
        };
        header.set_size(text.len() as u64);
        header.set_cksum();
        archive.append(&header, text.as_bytes()).expect("appended");
    }
    archive.into_inner().expect("a tar file")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut out = GzEncoder::new(Vec::new(), Compression::fast());
    out.write_all(bytes).expect("compressed");
    out.finish().expect("compressed")
}

/// Compresses like `zstd:chunked`, into several frames with skippable frames between them.
fn zstd(bytes: &[u8]) -> Vec<u8> {
    let frames = bytes.chunks(700).map(|chunk| compress_to_vec(chunk, CompressionLevel::Uncompressed));
    frames.flat_map(|frame| [&frame[..], b"\x50\x2a\x4d\x18\x02\0\0\0ab"].concat()).collect()
}

fn sha256(bytes: &[u8]) -> String {
    digest::hex(&Sha256::digest(bytes))
}

fn append(archive: &mut Builder<Vec<u8>>, name: &str, bytes: &[u8]) {
    let mut header = Header::new_gnu();
    header.set_size(bytes.len() as u64);
    archive.append_data(&mut header, name, bytes).expect("appended");
}

/// Builds an OCI archive whose index lists the image twice, beside images for other platforms.
fn oci_archive(layers: &[Vec<u8>], config: &str) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    let mut blob = |bytes: &[u8]| {
        append(&mut archive, &format!("blobs/sha256/{}", sha256(bytes)), bytes);
        json!({ "digest": format!("sha256:{}", sha256(bytes)) })
    };
    let layers: Vec<_> = layers.iter().map(|layer| blob(layer)).collect();
    let manifest = json!({ "config": blob(config.as_bytes()), "layers": layers, "schemaVersion": 2 });
    let own = blob(manifest.to_string().as_bytes());
    let other = |os: &str, architecture: &str, variant: &str| {
        let platform = json!({ "os": os, "architecture": architecture, "variant": variant });
        json!({ "digest": format!("sha256:{}", sha256(b"")), "platform": platform })
    };
    let host = config::host_architecture();
    let all = [
        other("linux", "s390x", ""),
        own.clone(),
        other("windows", host, ""),
        other("linux", host, "v3"),
        own,
    ];
    append(&mut archive, "index.json", json!({ "manifests": all }).to_string().as_bytes());
    archive.into_inner().expect("a tar file")
}

/// Builds a Docker archive like skopeo, buildah and podman do, with the layer at the top level.
fn docker_archive(layer: &[u8]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    let config =
        json!({ "author": "", "rootfs": { "diff_ids": [format!("sha256:{}", sha256(layer))] } }).to_string();
    let (layer_name, config_name) = (sha256(layer) + ".tar", sha256(config.as_bytes()) + ".json");
    append(&mut archive, &layer_name, layer);
    append(&mut archive, &config_name, config.as_bytes());
    let manifest = json!([{ "Config": config_name, "Layers": [layer_name] }]);
    append(&mut archive, "manifest.json", manifest.to_string().as_bytes());
    archive.into_inner().expect("a tar file")
}

struct UnpackFixture(TempDir);

impl UnpackFixture {
    fn new() -> Self {
        Self(TempDir::new().expect("a directory"))
    }

    fn unpacked(&self, archive: &[u8]) -> io::Result<PathBuf> {
        let (file, dir) = (self.0.path().join("archive"), self.0.path().join("new"));
        fs::write(&file, archive).expect("written");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).expect("directory");
        unpack(&File::open(file).expect("open"), &dir).map(|()| dir.join(ROOT))
    }

    fn refused(&self, archive: &[u8]) -> String {
        self.unpacked(archive).expect_err("refused").to_string()
    }
}

#[test]
fn upper_layer_overrides_and_whites_out_lower_layer() {
    let below = tar(&[
        (DIR, "./", ""),
        (FILE, "./usr/bin/sh", "old"),
        (LINK, "bin", "/usr/bin"),
        (FILE, "gone", "x"),
        (FILE, "opaque/gone", "x"),
        (FILE, "opaque/inner/gone", "x"),
        (EntryType::Char, "dev/null", ""),
    ]);
    let above = tar(&[
        (FILE, "bin/sh", "new"),
        (EntryType::Link, "bin/ash", "bin/sh"),
        (FILE, ".wh.gone", ""),
        (FILE, "opaque/inner/own", "y"),
        (FILE, "opaque/.wh..wh..opq", ""),
    ]);
    let fixture = UnpackFixture::new();
    let root = fixture.unpacked(&oci_archive(&[below, gzip(&above)], "{}")).expect("unpacked");
    let read = |name: &str| fs::read_to_string(root.join(name)).expect(name);
    assert_eq!([read("usr/bin/sh"), read("usr/bin/ash"), read("opaque/inner/own")], ["new", "new", "y"]);
    for gone in ["gone", "opaque/gone", "opaque/inner/gone", "dev/null"] {
        assert!(!root.join(gone).exists(), "{gone}");
    }
    let sh = fs::metadata(root.join("usr/bin/sh")).expect("there");
    assert_eq!((sh.mtime(), sh.mode() & 0o7777), (1_000_000, 0o710));
    assert!(root.join("etc/resolv.conf").exists());
    assert_eq!(fs::read(root.with_file_name(CONFIG)).expect("the output"), b"{}");
}

#[test]
fn plain_tar_is_a_root_filesystem() {
    let root = UnpackFixture::new()
        .unpacked(&tar(&[(FILE, "etc/hosts", "own")]))
        .map(|root| fs::read_to_string(root.join("etc/hosts")).expect("reads"));
    assert_eq!(root.expect("unpacked"), "own");
}

#[test]
fn every_format_unpacks_with_every_compression() {
    let (fixture, layer) = (UnpackFixture::new(), tar(&[(FILE, "file", "contents")]));
    for archive in [docker_archive(&layer), oci_archive(&[zstd(&layer)], "{}"), layer] {
        for stored in [gzip(&archive), zstd(&archive), archive] {
            let root = fixture.unpacked(&stored).expect("unpacked");
            assert_eq!(fs::read(root.join("file")).expect("reads"), b"contents");
            assert_eq!(fs::read_dir(root.join("..")).expect("lists").count(), 2, "no temporary file is left");
        }
    }
}

#[test]
fn damaged_layer_or_metadata_is_refused() {
    let (fixture, layer) = (UnpackFixture::new(), tar(&[(FILE, "file", "contents")]));
    let (docker, compressed) = (docker_archive(&layer), zstd(&layer));
    let oci = oci_archive(&[layer], r#"{"author":""}"#);
    for (archive, word, why) in [
        (&docker, "contents", "digest"),
        (&docker, "author", "digest"),
        (&oci, "contents", "digest"),
        (&oci, "author", "digest"),
        (&oci, "schemaVersion", "digest"),
        (&compressed, "contents", "checksum"),
    ] {
        let mut damaged = archive.clone();
        damaged[archive.windows(word.len()).position(|bytes| bytes == word.as_bytes()).expect(word)] = b'X';
        let refused = fixture.refused(&damaged);
        assert!(refused.contains(why), "{word}: {refused}");
    }
}

#[test]
fn nothing_is_written_outside() {
    let fixture = UnpackFixture::new();
    let (outside, linked) = (fixture.0.path().join("outside"), fixture.0.path().join("linked"));
    fs::create_dir(&outside).expect("directory");
    symlink(&outside, &linked).expect("link");
    let target = outside.to_str().expect("text");
    // The layers contain links to a host directory outside the image. They also create a directory with the
    // same path inside the image. Writes through the links must end up in that inner directory.
    let (up, inner) = ("../".repeat(6) + target, &target[1..]);
    for target in [target, &up] {
        let layers = [
            tar(&[(DIR, inner, ""), (LINK, "out", target), (FILE, "out/a", "x"), (DIR, "out/b", "")]),
            tar(&[(FILE, "out/c", "x"), (FILE, "out/.wh.d", ""), (LINK, "hosts", &format!("{target}/e"))]),
            tar(&[(FILE, "hosts", "x"), (LINK, "etc", target)]),
        ];
        fixture.unpacked(&oci_archive(&layers, "{}")).expect("unpacked");
        assert_eq!(fs::read_dir(&outside).expect("lists").count(), 0);
    }
    for name in ["../x", "a/../../x"] {
        let refused = fixture.refused(&oci_archive(&[tar(&[(FILE, name, "x")])], "{}"));
        assert!(refused.contains("could point outside the image"), "{refused}");
    }
    let refused = fixture.refused(&oci_archive(&[tar(&[(EntryType::Link, "x", "/etc/../../passwd")])], "{}"));
    assert!(refused.contains("could point outside the image"), "{refused}");
    assert!(fixture.unpacked(&oci_archive(&[tar(&[(EntryType::Link, "x", "/etc/passwd")])], "{}")).is_err());
    assert!(fixture.unpacked(&oci_archive(&[tar(&[(FILE, ".wh...", "")])], "{}")).is_err());
}

#[test]
fn invalid_archive_reports_reason() {
    let fixture = UnpackFixture::new();
    for (archive, why) in [
        (b"\xfd7zXZ\0".to_vec(), "xz compression is not supported"),
        (oci_archive(&[], r#"{"os":"windows"}"#), "the image is for windows"),
        (b"\x28\xb5\x2f\xfd and more".to_vec(), "cannot decompress zstd"),
        (vec![b'x'; 2000], "not a valid image archive"),
        (oci_archive(&[b"\x28\xb5\x2f\xfd and more".to_vec()], "{}"), "zstd"),
        (tar(&[(FILE, "manifest.json", "[]")]), "0 images"),
        (tar(&[(FILE, "manifest.json", "[{")]), "manifest.json"),
        (
            tar(&[(FILE, "manifest.json", r#"[{"Config":"c","Layers":[]}]"#)]),
            "refers to c but does not contain it",
        ),
        (
            tar(&[(FILE, "index.json", r#"{"manifests":[{"digest":"../index.json"}]}"#)]),
            "is not a SHA-256 or SHA-512 digest",
        ),
        (tar(&[(FILE, "index.json", r#"{"manifests":[]}"#)]), "no image for"),
    ] {
        let refused = fixture.refused(&archive);
        assert!(refused.contains(why), "{why}: {refused}");
    }
    // A tiny layer whose header claims a file of 1 TiB.
    let mut huge = Header::new_gnu();
    huge.set_path("zeros").expect("a name");
    huge.set_size(1 << 40);
    huge.set_cksum();
    let refused = fixture.refused(&oci_archive(&[gzip(huge.as_bytes())], "{}"));
    assert!(refused.contains("256 GiB"), "{refused}");
}

#[test]
fn task_command_overrides_image_default() {
    let image = |program_at, begins_there| crate::Image {
        mounts: Vec::new(),
        overrides_except: None,
        path: PathBuf::new(),
        home: PathBuf::new(),
        program_at,
        begins_there,
    };
    let config = r#"{"config":{"Env":["PATH=/opt/bin","A=1","B=2"],"Entrypoint":["python"],"Cmd":["-V"],"WorkingDir":"/app"}}"#;
    let complete = |config: &str, image: &crate::Image, argv: &[&str]| {
        let argv = argv.iter().map(|&word| word.to_owned()).collect();
        let env = [("PATH", "/bin"), ("B", "own")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut task = task(argv, env.into());
        let done =
            ImageConfig::read(config.as_bytes()).and_then(|config| config.apply_defaults(image, &mut task));
        done.map(|()| task).map_err(|e| e.to_string())
    };
    let task = complete(config, &image(Some(1), true), &["printer"]).expect("complete");
    assert_eq!(task.argv, ["printer", "python", "-V"]);
    let started = complete(r#"{"starter":"/exec"}"#, &image(None, true), &["ls"]).expect("complete");
    assert_eq!(started.argv, ["/exec", "ls"]);
    assert_eq!(task.cwd, Path::new("/app"));
    let env: Vec<_> = task.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(env, ["PATH=/opt/bin:/bin", "B=own", "A=1"]);
    assert_eq!(
        complete(config, &image(Some(0), false), &["x.py"]).expect("complete").argv,
        ["python", "x.py"]
    );
    let own = complete(config, &image(None, false), &["sh"]).expect("complete");
    assert_eq!((own.argv, own.cwd), (vec!["sh".to_owned()], PathBuf::from("/work")));
    let bundle = r#"{"process":{"args":["sh"],"env":["C=3"],"cwd":"/"}}"#;
    assert_eq!(complete(bundle, &image(Some(0), true), &["-l"]).expect("complete").argv, ["sh", "-l"]);
    let none = complete("{}", &image(Some(0), true), &[]).expect_err("no program");
    assert!(none.contains("set `command`"), "{none}");
    let other =
        complete(r#"{"architecture":"s390x"}"#, &image(None, true), &[]).expect_err("another machine");
    assert!(other.contains("the image is for s390x"), "{other}");
    assert!(complete("[", &image(None, true), &[]).is_err());
}

fn task(argv: Vec<String>, env: Vec<(String, String)>) -> crate::Task {
    let path = PathBuf::from("/work");
    crate::Task {
        attempt: crate::Attempt { job: 1, task: 0, number: 1 },
        argv,
        env,
        uid: 0,
        gid: 0,
        groups: Vec::new(),
        cwd: path.clone(),
        stdout: path.clone(),
        stderr: path.clone(),
        home: path,
        user_home: None,
        sandbox: crate::Sandbox::Full,
        cpu_milli: None,
        cores: Vec::new(),
        mem_bytes: None,
        pids: None,
        reads: Vec::new(),
        writes: Vec::new(),
        network: false,
        gpu_count: 0,
        gpu_share: None,
        devices: Vec::new(),
        local_ranks: Vec::new(),
        signed: None,
        site: crate::Site::default(),
        umask: None,
        gpus: Vec::new(),
        image: None,
        hosts: Vec::new(),
        service: None,
        empty_dirs: Vec::new(),
    }
}

/// Packs a directory into a SIF image, passing `options` to `mksquashfs`.
fn sif(dir: &Path, options: &[&str]) -> Vec<u8> {
    const BEGIN: usize = 8192;
    let packed = dir.with_extension("squash");
    let mut pack = Command::new("mksquashfs");
    pack.args([dir, &packed]).args(["-noappend", "-quiet", "-no-progress", "-processors", "1"]).args(options);
    assert!(pack.status().expect("mksquashfs, of squashfs-tools").success());
    let mut file = vec![0; BEGIN];
    let mut put = |at: usize, bytes: &[u8]| file[at..at + bytes.len()].copy_from_slice(bytes);
    put(32, b"SIF_MAGIC");
    put(88, &2_u64.to_le_bytes());
    put(96, &4096_u64.to_le_bytes());
    // Describe the root partition in the second SIF descriptor. The descriptors start at offset 4096 and are
    // 585 bytes long. The three writes set the object's type, its offset in the file, and its filesystem and
    // partition types.
    put(4096 + 585, &[4, 0x40, 0, 0, 1]);
    put(4096 + 585 + 17, &BEGIN.to_le_bytes());
    put(4096 + 585 + 201, &[1, 0, 0, 0, 2]);
    [file, fs::read(packed).expect("the SquashFS file")].concat()
}

/// Creates a directory tree that exercises the different ways in which SquashFS stores files.
fn tree(dir: &Path, many: usize) {
    let noise = (0..300_000_u32).map(|n| (n.wrapping_mul(n).wrapping_mul(2_654_435_761) >> 24) as u8);
    for inner in ["empty", "many/inner"] {
        fs::create_dir_all(dir.join(inner)).expect("directory");
    }
    let write = |name: &str, bytes: &[u8]| fs::write(dir.join(name), bytes).expect("written");
    write("noise", &noise.collect::<Vec<_>>());
    write("holes", &[&[0; 400_000][..], b"end"].concat());
    write("whole-blocks", &[7; 256 << 10]);
    write(".wh.nothing", b"");
    for n in 0..many {
        write(&format!("many/a file with the number {n}"), n.to_string().repeat(n).as_bytes());
    }
    fs::hard_link(dir.join("noise"), dir.join("many/inner/same")).expect("link");
    symlink("/etc/passwd", dir.join("link")).expect("link");
}

#[test]
fn an_image_of_apptainer_has_the_files_that_were_packed() {
    let fixture = UnpackFixture::new();
    let dir = fixture.0.path().join("tree");
    tree(&dir, 700);
    // The second set of options produces a fragment table that spans several metadata blocks.
    for options in [
        &[][..],
        &["-b", "4096", "-always-use-fragments"],
        &["-noI", "-noD", "-no-fragments"],
        &["-comp", "zstd", "-b", "8192"],
        &["-comp", "lz4"],
        &["-comp", "lzo"],
    ] {
        let root = fixture.unpacked(&sif(&dir, options)).expect("unpacked");
        let mut diff = Command::new("diff");
        diff.args(["-r", "--no-dereference"]);
        diff.args(
            ["proc", "dev", "sys", "tmp", "run", "var", "etc"].map(|added| format!("--exclude={added}")),
        );
        assert!(diff.args([&dir, &root]).status().expect("diff").success(), "{options:?}");
        assert_eq!(fs::metadata(root.join("noise")).expect("a file").nlink(), 2);
    }
    assert!(fixture.refused(&sif(&dir, &["-comp", "xz"])).contains("apptainer build --sandbox"));
}

#[test]
fn a_damaged_image_of_apptainer_is_refused_or_unpacked() {
    let fixture = UnpackFixture::new();
    let dir = fixture.0.path().join("tree");
    tree(&dir, 2);
    let whole = sif(&dir, &["-noI", "-nopad"]);
    let tables = 8192 + squash::number(&whole[8192 + 64..][..8]) as usize;
    let is_refused = |at: &usize| {
        let mut damaged = whole.clone();
        damaged[*at] ^= 0x81;
        fixture.unpacked(&damaged).is_err()
    };
    assert!((8192..8192 + 96).chain(tables..whole.len()).filter(is_refused).count() > 100);
    fixture.refused(&whole[..tables]);
    let mut other = whole.clone();
    other[45..47].copy_from_slice(b"06");
    assert!(fixture.refused(&other).contains("the image is for ppc64le"));
}
