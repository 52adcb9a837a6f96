//! Tests of WebAssembly kernels that work on mapped files.

use std::fs::{self, File};
use std::os::unix::fs::DirEntryExt;

use super::Place;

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
pub(super) fn kernel(place: &Place, name: &str, arguments: &[&str], source: &str) {
    place.kernel(name, arguments, "");
    let dir = place.path("kernels").join(name);
    let manifest = fs::read_to_string(dir.join("kernel.toml")).expect("kernel.toml");
    let manifest = manifest.replace(&format!("cuda = \"{name}.cu\""), &format!("wasm = \"{name}.wasm\""));
    fs::write(dir.join("kernel.toml"), manifest).expect("kernel.toml");
    fs::write(dir.join(format!("{name}.wasm")), wat::parse_str(source).expect("a module")).expect("source");
}

/// Runs `test` with the `triple` kernel, once with 32-bit and once with 64-bit addresses.
fn both(test: impl Fn(&Place, &str)) {
    for kind in ["i32", "i64"] {
        let place = Place::new();
        let (x, y, n) = ("in i32 x n", "out i32 y n", format!("{kind} n"));
        kernel(&place, "triple", &[x, y, &n], &TRIPLE.replace('T', kind));
        test(&place, kind);
    }
}

#[test]
fn all_cores_work_on_regions_where_they_lie() {
    both(|place, kind| {
        let x: Vec<i32> = (0..100_003).collect();
        let (x_path, y_path) = (place.region("x", &x), place.region("y", &vec![0i32; x.len()]));
        let words = ["triple", "70,1,1", "1,1,1", &x_path, &y_path, "100003"];
        place.run(&words);
        assert_eq!(place.values::<i32>("y"), x.iter().map(|x| 3 * x).collect::<Vec<_>>(), "{kind}");
        place.run(&["triple", "7,1,1", "1,1,1", &x_path, &x_path, "100003"]);
        assert_eq!(place.values::<i32>("x"), place.values::<i32>("y"), "input and output may alias");
    });
}

#[test]
fn what_a_kernel_only_reads_stays_as_it_is() {
    both(|place, kind| {
        let manifest = place.path("kernels/triple/kernel.toml");
        let text = fs::read_to_string(&manifest).expect("kernel.toml");
        fs::write(&manifest, text.replace("\"out\"", "\"in\"")).expect("kernel.toml");
        let (x, y) = (place.region("x", &[1i32; 9]), place.region("y", &[5i32; 9]));
        let why = place.fails(&["triple", "1,1,1", "1,1,1", &x, &y, "9"]);
        assert!(why.contains("the kernel wrote to y, which has direction = \"in\""), "{kind}: {why}");
        assert_eq!(place.values::<i32>("y"), [5; 9]);
    });
}

/// Wasmtime implements `memory.fill` in host code, where a fault cannot become a trap. A read-only file must
/// still stay unchanged.
#[test]
fn nor_does_the_runtime_change_it() {
    let place = Place::new();
    let fill = r#"(module (memory (export "memory") 1) (func (export "fill") (param i32 i32 i32)
        (memory.fill (local.get 2) (i32.const 0) (i32.const 65536))))"#;
    kernel(&place, "fill", &["in i32 x"], fill);
    let x = place.region("x", &[5i32; 16384]);
    let done = place.command(&["fill", "1,1,1", "1,1,1", &x]).output().expect("the program");
    assert!(!done.status.success() && super::said(&done).contains("direction = \"in\""), "{done:?}");
    assert_eq!(place.values::<i32>("x"), [5; 16384]);
}

#[test]
fn who_runs_over_the_end_of_a_region_is_told() {
    both(|place, kind| {
        let manifest = place.path("kernels/triple/kernel.toml");
        let text = fs::read_to_string(&manifest).expect("kernel.toml");
        fs::write(&manifest, text.replace("shape = [\"n\"]", "")).expect("kernel.toml");
        let (x, y) = (place.region("x", &[1i32; 1024]), place.region("y", &[5i32; 1024]));
        let why = place.fails(&["triple", "1,1,1", "1,1,1", &y, &x, "1025"]);
        assert!(why.contains("out of bounds"), "{kind}: {why}");
        assert_eq!(place.values::<i32>("y"), [5; 1024]);
    });
}

#[test]
fn regions_beyond_four_gibibytes_take_wide_addresses() {
    both(|place, kind| {
        let x = place.region("x", &[7i32]);
        // The file is sparse, so it uses almost no memory.
        File::options().write(true).open(&x).and_then(|file| file.set_len(5 << 30)).expect("room");
        let y = place.region("y", &[0i32]);
        let words = ["triple", "1,1,1", "1,1,1", &x, &y, "1"];
        if kind == "i64" {
            place.run(&words);
            assert_eq!(place.values::<i32>("y"), [21]);
        } else {
            assert!(place.fails(&words).contains("raise that maximum, or compile for wasm64"));
        }
    });
}

#[test]
fn a_module_that_does_not_fit_says_why() {
    let place = Place::new();
    let x = place.region("x", &[1i32]);
    let run = |source: &str| {
        kernel(&place, "k", &["inout i32 x", "f64 by"], source);
        place.fails(&["k", "1,1,1", "1,1,1", &x, "1"])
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
    fs::write(place.path("kernels/k/k.wasm"), b"\0asm\x01\0\0\0nonsense").expect("source");
    let why = place.fails(&["k", "1,1,1", "1,1,1", &x, "1"]);
    assert!(why.contains("k.wasm: ") && why.contains("offset"), "{why}");
}

#[test]
fn memory_and_fuel_have_bounds() {
    let place = Place::new();
    // The kernel stores the results of growing its memory by one page and then by 1 GiB.
    let grow = r#"(module (memory (export "memory") 1)
        (func (export "grow") (param i32 i32 $x i32)
            (i32.store (local.get $x) (memory.grow (i32.const 1)))
            (i32.store (i32.add (local.get $x) (i32.const 4)) (memory.grow (i32.const 16384)))))"#;
    kernel(&place, "grow", &["out i32 x"], &grow.replace("i32 i32 $x i32", "i32) (param i32) (param $x i32"));
    let x = place.region("x", &[0i32; 2]);
    let words = ["grow", "1,1,1", "1,1,1", &x];
    let done = place.command(&words).env("KOS_MEM", "268435456").output().expect("the program");
    assert!(done.status.success(), "{}", super::said(&done));
    assert_eq!(place.values::<i32>("x"), [2, -1], "growth starts after the mapped file");
    place.run(&words);
    assert_eq!(place.values::<i32>("x"), [2, 3]);
    kernel(
        &place,
        "endless",
        &[],
        r#"(module (func (export "endless") (param i32 i32) (loop $next (br $next))))"#,
    );
    let fueled = |words: &[&str]| {
        let done = place.command(words).env("KOS_FUEL", "1000000").output().expect("the program");
        assert!(!done.status.success());
        super::said(&done)
    };
    assert!(fueled(&["endless", "9,1,1", "1,1,1"]).contains("used up its fuel of 1000000 instructions"));
    assert!(
        fueled(&["fill_i32", "-", "1,1,1", &x, "1"]).contains("`fuel` applies only to WebAssembly kernels")
    );
}

/// Simulates the light sandbox, in which the job's `mem` limits the address space.
#[test]
fn little_address_space_is_enough() {
    both(|place, kind| {
        let (x, y) = (place.region("x", &[2i32]), place.region("y", &[0i32]));
        let mut limited = std::process::Command::new("sh");
        let kernel = place.command(&["triple", "2,1,1", "1,1,1", &x, &y, "1"]);
        limited.args(["-c", "ulimit -v 1000000; exec \"$0\" \"$@\""]).arg(kernel.get_program());
        let done = limited.args(kernel.get_args()).env("KOS_MOUNT", place.path("")).output().expect("sh");
        assert!(done.status.success(), "{kind}: {}", super::said(&done));
        assert_eq!(place.values::<i32>("y"), [6]);
    });
}

#[test]
fn a_module_is_compiled_once() {
    both(|place, _| {
        let (x, y) = (place.region("x", &[2i32]), place.region("y", &[0i32]));
        let words = ["triple", "1,1,1", "1,1,1", &x, &y, "1"];
        // Compare inode numbers, because recompiling would create a new file.
        let compiled = || {
            let user = rustix::process::geteuid().as_raw();
            let dir = place.path("kernels").join(format!(".compiled-{user}"));
            let files = fs::read_dir(dir).expect("the cache").map(|file| file.expect("a file").ino());
            files.collect::<Vec<_>>()
        };
        place.run(&words);
        let first = compiled();
        place.run(&words);
        assert_eq!((first.len(), compiled()), (1, first));
        assert_eq!(place.values::<i32>("y"), [6]);
    });
}
