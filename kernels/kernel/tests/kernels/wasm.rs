//! Tests of WebAssembly kernels that work on mapped files.

use std::fs::{self, File};
use std::os::unix::fs::DirEntryExt;

use super::FakeMount;

/// A kernel that triples each element, with the elements assigned to the blocks round-robin. `T` is a
/// placeholder for the address type.
const TRIPLE: &str = r#"(module
  (memory (export "memory") T 1)
  (func (export "triple") (param $i T) (param $blocks T) (param $x T) (param $y T) (param $n T)
    (loop $next
      (if (T.lt_u (local.get $i) (local.get $n))
        (then
          (i32.store (T.add (local.get $y) (T.mul (local.get $i) (T.const 4)))
            (i32.mul (i32.const 3) (i32.load (T.add (local.get $x) (T.mul (local.get $i) (T.const 4))))))
          (local.set $i (T.add (local.get $i) (local.get $blocks)))
          (br $next))))))"#;

/// Installs a kernel whose `source` is in the WebAssembly text format.
pub(super) fn kernel(mount: &FakeMount, name: &str, arguments: &[&str], source: &str) {
    mount.kernel(name, arguments, "");
    let dir = mount.path("kernels").join(name);
    let manifest = fs::read_to_string(dir.join("kernel.toml")).expect("kernel.toml");
    let manifest = manifest.replace(&format!("cuda = \"{name}.cu\""), &format!("wasm = \"{name}.wasm\""));
    fs::write(dir.join("kernel.toml"), manifest).expect("kernel.toml");
    fs::write(dir.join(format!("{name}.wasm")), wat::parse_str(source).expect("a module")).expect("source");
}

/// Runs `test` with the `triple` kernel, once with 32-bit and once with 64-bit addresses.
fn with_both_widths(test: impl Fn(&FakeMount, &str)) {
    for kind in ["i32", "i64"] {
        let mount = FakeMount::new();
        let (x, y, n) = ("in i32 x n", "out i32 y n", format!("{kind} n"));
        kernel(&mount, "triple", &[x, y, &n], &TRIPLE.replace('T', kind));
        test(&mount, kind);
    }
}

#[test]
fn kernel_updates_mapped_files() {
    with_both_widths(|mount, kind| {
        let x: Vec<i32> = (0..100_003).collect();
        let (x_path, y_path) = (mount.write_values("x", &x), mount.write_values("y", &vec![0i32; x.len()]));
        let words = ["triple", "70,1,1", "1,1,1", &x_path, &y_path, "100003"];
        mount.run(&words);
        assert_eq!(mount.values::<i32>("y"), x.iter().map(|x| 3 * x).collect::<Vec<_>>(), "{kind}");
        mount.run(&["triple", "7,1,1", "1,1,1", &x_path, &x_path, "100003"]);
        assert_eq!(mount.values::<i32>("x"), mount.values::<i32>("y"), "input and output may alias");
    });
}

#[test]
fn store_to_input_file_traps() {
    with_both_widths(|mount, kind| {
        let manifest = mount.path("kernels/triple/kernel.toml");
        let text = fs::read_to_string(&manifest).expect("kernel.toml");
        fs::write(&manifest, text.replace("\"out\"", "\"in\"")).expect("kernel.toml");
        let (x, y) = (mount.write_values("x", &[1i32; 9]), mount.write_values("y", &[5i32; 9]));
        let why = mount.fails(&["triple", "1,1,1", "1,1,1", &x, &y, "9"]);
        assert!(why.contains("the kernel wrote to y, which has direction = \"in\""), "{kind}: {why}");
        assert_eq!(mount.values::<i32>("y"), [5; 9]);
    });
}

/// A kernel must not be able to change a read-only file with `memory.fill`. This instruction is a special
/// case: Wasmtime implements it in host code, where a memory fault cannot become a trap.
#[test]
fn memory_fill_cannot_modify_input_file() {
    let mount = FakeMount::new();
    let fill = r#"(module (memory (export "memory") 1) (func (export "fill") (param i32 i32 i32)
        (memory.fill (local.get 2) (i32.const 0) (i32.const 65536))))"#;
    kernel(&mount, "fill", &["in i32 x"], fill);
    let x = mount.write_values("x", &[5i32; 16384]);
    let done = mount.command(&["fill", "1,1,1", "1,1,1", &x]).output().expect("the program");
    assert!(!done.status.success() && super::stderr_of(&done).contains("direction = \"in\""), "{done:?}");
    assert_eq!(mount.values::<i32>("x"), [5; 16384]);
}

#[test]
fn access_past_end_of_file_traps() {
    with_both_widths(|mount, kind| {
        let manifest = mount.path("kernels/triple/kernel.toml");
        let text = fs::read_to_string(&manifest).expect("kernel.toml");
        fs::write(&manifest, text.replace("shape = [\"n\"]", "")).expect("kernel.toml");
        let (x, y) = (mount.write_values("x", &[1i32; 1024]), mount.write_values("y", &[5i32; 1024]));
        let why = mount.fails(&["triple", "1,1,1", "1,1,1", &y, &x, "1025"]);
        assert!(why.contains("out of bounds"), "{kind}: {why}");
        assert_eq!(mount.values::<i32>("y"), [5; 1024]);
    });
}

#[test]
fn files_over_4_gib_require_wasm64() {
    with_both_widths(|mount, kind| {
        let x = mount.write_values("x", &[7i32]);
        // The file is sparse, so it uses almost no memory.
        File::options().write(true).open(&x).and_then(|file| file.set_len(5 << 30)).expect("room");
        let y = mount.write_values("y", &[0i32]);
        let words = ["triple", "1,1,1", "1,1,1", &x, &y, "1"];
        if kind == "i64" {
            mount.run(&words);
            assert_eq!(mount.values::<i32>("y"), [21]);
        } else {
            assert!(mount.fails(&words).contains("raise that maximum, or compile for wasm64"));
        }
    });
}

#[test]
fn incompatible_module_reports_reason() {
    let mount = FakeMount::new();
    let x = mount.write_values("x", &[1i32]);
    let run = |source: &str| {
        kernel(&mount, "k", &["inout i32 x", "f64 by"], source);
        mount.fails(&["k", "1,1,1", "1,1,1", &x, "1"])
    };
    let why = run(r#"(module (memory (export "memory") 1) (func (export "other")))"#);
    assert!(why.contains("k.wasm: the module exports no function k; it exports [other]"), "{why}");
    let why = run(r#"(module (memory (export "memory") 1) (func (export "k") (param i32 f32)))"#);
    assert!(
        why.contains("k has the type (i32, f32) -> (), but kernel.toml requires (i32, i32, i32, f64) -> ()"),
        "{why}"
    );
    let why = run(r#"(module (import "env" "print" (func)) (memory (export "memory") 1))"#);
    assert!(why.contains("the module imports env.print"), "{why}");
    let why = run("(module)");
    assert!(why.contains("must export \"memory\""), "{why}");
    fs::write(mount.path("kernels/k/k.wasm"), b"\0asm\x01\0\0\0nonsense").expect("source");
    let why = mount.fails(&["k", "1,1,1", "1,1,1", &x, "1"]);
    assert!(why.contains("k.wasm: ") && why.contains("offset"), "{why}");
}

#[test]
fn memory_and_fuel_have_bounds() {
    let mount = FakeMount::new();
    // The kernel tries to grow its memory twice, first by one page and then by 1 GiB. It writes both return
    // values to its output file.
    let grow = r#"(module (memory (export "memory") 1)
        (func (export "grow") (param i32 i32 $x i32)
            (i32.store (local.get $x) (memory.grow (i32.const 1)))
            (i32.store (i32.add (local.get $x) (i32.const 4)) (memory.grow (i32.const 16384)))))"#;
    kernel(&mount, "grow", &["out i32 x"], &grow.replace("i32 i32 $x i32", "i32) (param i32) (param $x i32"));
    let x = mount.write_values("x", &[0i32; 2]);
    let words = ["grow", "1,1,1", "1,1,1", &x];
    let done = mount.command(&words).env("KOS_MEM", "268435456").output().expect("the program");
    assert!(done.status.success(), "{}", super::stderr_of(&done));
    assert_eq!(mount.values::<i32>("x"), [2, -1], "growth starts after the mapped file");
    mount.run(&words);
    assert_eq!(mount.values::<i32>("x"), [2, 3]);
    kernel(
        &mount,
        "endless",
        &[],
        r#"(module (func (export "endless") (param i32 i32) (loop $next (br $next))))"#,
    );
    let fueled = |words: &[&str]| {
        let done = mount.command(words).env("KOS_FUEL", "1000000").output().expect("the program");
        assert!(!done.status.success());
        super::stderr_of(&done)
    };
    assert!(fueled(&["endless", "9,1,1", "1,1,1"]).contains("used up its fuel of 1000000 instructions"));
    assert!(
        fueled(&["fill_i32", "-", "1,1,1", &x, "1"]).contains("`fuel` applies only to WebAssembly kernels")
    );
}

/// Kernels must run in a limited address space. The light sandbox imposes such a limit to enforce the job's
/// `mem` setting.
#[test]
fn little_address_space_is_enough() {
    with_both_widths(|mount, kind| {
        let (x, y) = (mount.write_values("x", &[2i32]), mount.write_values("y", &[0i32]));
        let mut limited = std::process::Command::new("sh");
        let kernel = mount.command(&["triple", "2,1,1", "1,1,1", &x, &y, "1"]);
        limited.args(["-c", "ulimit -v 1000000; exec \"$0\" \"$@\""]).arg(kernel.get_program());
        let done = limited.args(kernel.get_args()).env("KOS_MOUNT", mount.path("")).output().expect("sh");
        assert!(done.status.success(), "{kind}: {}", super::stderr_of(&done));
        assert_eq!(mount.values::<i32>("y"), [6]);
    });
}

#[test]
fn a_module_is_compiled_once() {
    with_both_widths(|mount, _| {
        let (x, y) = (mount.write_values("x", &[2i32]), mount.write_values("y", &[0i32]));
        let words = ["triple", "1,1,1", "1,1,1", &x, &y, "1"];
        // Compare inode numbers, because recompiling would create a new file.
        let compiled = || {
            let user = rustix::process::geteuid().as_raw();
            let dir = mount.path("kernels").join(format!(".compiled-{user}"));
            let files = fs::read_dir(dir).expect("the cache").map(|file| file.expect("a file").ino());
            files.collect::<Vec<_>>()
        };
        mount.run(&words);
        let first = compiled();
        mount.run(&words);
        assert_eq!((first.len(), compiled()), (1, first));
        assert_eq!(mount.values::<i32>("y"), [6]);
    });
}
