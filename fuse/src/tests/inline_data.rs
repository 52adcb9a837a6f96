//! Tests of data that is stored inline in the metadata: whole small files, and small writes to larger files.

use kos_types::fabric::Files as _;
use kos_types::limits::{INLINE_BYTES_MAX, INLINE_COMMIT_MAX};
use kos_types::{ROOT, SetAttr, SetSize, Source, XattrMode, xattr};

use super::{create, pin_in_ram, read, unmounted};

const MAX: u64 = INLINE_BYTES_MAX as u64;

#[test]
fn pinned_file_is_inline_only_while_small() {
    let (model, fs) = unmounted();
    let ino = create(&fs, "a");
    pin_in_ram(&fs, ino);
    let mut expected = vec![1; INLINE_BYTES_MAX - 10];
    let write = |off: u64, data: &[u8]| {
        fs.write(ino, Some(off), data, false).expect("write");
        fs.files.flush(ino).expect("flush");
    };
    write(0, &expected);
    write(MAX - 10, &[2; 10]);
    expected.extend([2; 10]);
    assert_eq!(model.stripes(), 0, "all of it fits");
    // Append one byte, so that the file no longer fits inline in the metadata. This file is pinned in RAM.
    // Once a pinned file exceeds the inline limit, all new writes to it go to stripes. The new byte therefore
    // creates a stripe, while the earlier data stays inline.
    write(MAX, &[3]);
    expected.push(3);
    assert_eq!(model.stripes(), 1);
    // Once a pinned file exceeds the inline limit, even a small write near its start goes to a stripe.
    write(5, &[4; 5]);
    expected[5..10].fill(4);
    assert_eq!(model.stripes(), 2);
    assert_eq!(read(&fs, ino, 0, 10_000).expect("read"), expected);
    let size = Some(SetSize { size: 100 });
    fs.set_attr(ino, SetAttr { size, ..SetAttr::default() }).expect("truncate");
    write(0, &[5; 100]);
    assert_eq!(model.stripes(), 0, "it is small again");
    assert_eq!(read(&fs, ino, 0, 10_000).expect("read"), [5; 100]);
    fs.unlink((ROOT, b"a")).expect("unlink");
    fs.forget(ino, 1);
    fs.files.reap();
    assert_eq!(model.orphans(), []);
}

#[test]
fn small_durable_writes_are_stored_inline() {
    let (model, fs) = unmounted();
    let ino = create(&fs, "a");
    let mut expected = vec![0; 1 << 20];
    let mut write = |off: usize, len: usize| {
        fs.write(ino, Some(off as u64), &vec![len as u8; len], false).expect("write");
        expected[off..off + len].fill(len as u8);
    };
    write((1 << 20) - 5, 5);
    write(7, 3000);
    write(200_000, 60_000);
    write(300_000, 60_000);
    write(400_000, INLINE_COMMIT_MAX - 123_005);
    fs.files.flush(ino).expect("flush");
    assert_eq!(model.stripes(), 0, "exactly at the inline limit");
    write(5000, 3000);
    write(500_000, 60_000);
    write(600_000, 60_000);
    write(700_000, INLINE_COMMIT_MAX - 122_999);
    fs.files.flush(ino).expect("flush");
    assert_eq!(model.stripes(), 1, "one byte over the inline limit");
    write(800_000, 64 << 10);
    fs.files.flush(ino).expect("flush");
    assert_eq!(model.stripes(), 2, "large enough to contain a hole");
    assert!(read(&fs, ino, 0, 1 << 20).expect("read") == expected);
}

#[test]
fn memory_class_writes_are_inline_up_to_16_kib() {
    let (model, fs) = unmounted();
    let ino = create(&fs, "a");
    fs.set_xattr(ino, xattr::DURABILITY, (b"memory", XattrMode::Any), 0).expect("class");
    for (off, len, stripes) in [(100_000, 16 << 10, 0), (200_000, (16 << 10) + 1, 1)] {
        fs.write(ino, Some(off), &vec![1; len], false).expect("write");
        fs.files.flush(ino).expect("flush");
        assert_eq!(model.stripes(), stripes, "{len} bytes");
    }
}

#[test]
fn mixed_flush_inlines_only_small_files() {
    let (model, fs) = unmounted();
    let sizes = [10, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 100_000, 1, 6000];
    let files: Vec<_> = sizes
        .iter()
        .enumerate()
        .map(|(i, &size)| (create(&fs, &i.to_string()), vec![i as u8; size]))
        .collect();
    for (ino, data) in &files {
        fs.write(*ino, Some(0), data, false).expect("write");
    }
    fs.flush_all(None).expect("flush");
    assert_eq!(model.stripes(), 1, "the larger ones share it");
    for (ino, data) in &files {
        assert!(read(&fs, *ino, 0, data.len() + 1).expect("read") == *data);
        let map = model.extents(*ino, 0, u64::MAX).expect("extents");
        let inline = map.extents.iter().all(|extent| matches!(extent.source, Source::Inline(_)));
        assert_eq!(inline, data.len() <= INLINE_BYTES_MAX, "{} bytes", data.len());
    }
}
