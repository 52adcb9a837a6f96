//! Compares the results of the built-in kernels with plain Rust loops.

use super::{FakeMount, sample_values};

const NONE: [&str; 2] = ["-", "1,1,1"];

fn run(mount: &FakeMount, name: &str, words: &[&str]) {
    mount.run(&[&[name], &NONE[..], words].concat());
}

#[test]
fn vector_kernels_match_reference() {
    let mount = FakeMount::new();
    let (x, y) = (sample_values(1003, 1), sample_values(1005, 2));
    let (x_path, y_path) = (mount.write_values("x", &x), mount.write_values("y", &y));
    run(&mount, "axpy_f32", &["3", &x_path, &y_path]);
    let mut expected = y;
    expected.iter_mut().zip(&x).for_each(|(y, x)| *y += 3.0 * x);
    assert_eq!(mount.values::<f32>("y"), expected, "the tail of y is unchanged");
    run(&mount, "copy", &[&x_path, &y_path]);
    expected[..1003].copy_from_slice(&x);
    assert_eq!(mount.values::<f32>("y"), expected);
    let sum = mount.write_values("sum", &[0f64]);
    run(&mount, "reduce_f32", &[&x_path, &sum]);
    assert_eq!(mount.values::<f64>("sum"), [x.iter().map(|&x| f64::from(x)).sum::<f64>()]);
    run(&mount, "fill_f32", &[&x_path, "-2.5"]);
    assert_eq!(mount.values::<f32>("x"), [-2.5; 1003]);
}

#[test]
fn integer_reduce_does_not_overflow() {
    let mount = FakeMount::new();
    let (x, sum) = (mount.write_values("x", &[i32::MAX; 101]), mount.write_values("sum", &[0i64]));
    run(&mount, "reduce_i32", &[&x, &sum]);
    assert_eq!(mount.values::<i64>("sum"), [101 * i64::from(i32::MAX)]);
}

#[test]
fn sort_and_histogram_match_reference() {
    let mount = FakeMount::new();
    let mut x = sample_values(10_001, 3);
    let path = mount.write_values("x", &x);
    run(&mount, "sort_f32", &[&path]);
    x.sort_unstable_by(f32::total_cmp);
    assert_eq!(mount.values::<f32>("x"), x);
    let counts = mount.write_values("counts", &[9u64; 4]);
    run(&mount, "histogram_f32", &[&path, &counts, "-8", "0"]);
    let expected = [-8.0, -6.0, -4.0, -2.0]
        .map(|low| x.iter().filter(|&&x| (low..low + 2.0).contains(&x)).count() as u64);
    assert_eq!(mount.values::<u64>("counts"), expected);
}

#[test]
fn matmul_matches_reference() {
    let mount = FakeMount::new();
    let (m, k, n) = (17, 33, 5);
    let (a, b) = (sample_values(m * k, 4), sample_values(k * n, 5));
    let (a_path, b_path) = (mount.write_values("a", &a), mount.write_values("b", &b));
    let c_path = mount.write_values("c", &vec![1f32; m * n]);
    run(&mount, "matmul_f32", &[&a_path, &b_path, &c_path, "17", "33", "5"]);
    let entry = |at: usize| (0..k).map(|i| a[at / n * k + i] * b[i * n + at % n]).sum::<f32>();
    assert_eq!(mount.values::<f32>("c"), (0..m * n).map(entry).collect::<Vec<_>>());
}

#[test]
fn same_file_twice_is_rejected() {
    let mount = FakeMount::new();
    let x = mount.write_values("x", &[1f32; 4]);
    assert!(mount.fails(&["axpy_f32", "-", "1,1,1", "2", &x, &x]).contains("same file for two arguments"));
}

#[test]
fn kernel_with_the_name_of_a_built_in_kernel_is_refused() {
    let mount = FakeMount::new();
    mount.kernel(
        "fill_f32",
        &["out f32 x", "f32 value"],
        "__global__ void fill_f32(float *x, float value) {}",
    );
    let x = mount.write_values("x", &[1f32]);
    assert!(mount.fails(&["fill_f32", "1,1,1", "1,1,1", &x, "2"]).contains("rename the directory"));
    assert_eq!(mount.values::<f32>("x"), [1.0]);
}

#[test]
fn restarted_task_does_not_modify_its_input_again() {
    let mount = FakeMount::new();
    mount.kernel("add", &["inout f32 x"], "__global__ void add(float *x) { x[0] += 1; }");
    mount.kernel(
        "alias",
        &["in f32 x", "out f32 y"],
        "__global__ void alias(float *x, float *y) { *y = *x + 1; }",
    );
    let (x, y) = (mount.write_values("x", &[1f32]), mount.write_values("y", &[0f32]));
    for (job, words, may_repeat, expected) in [
        ("1", &["axpy_f32", "-", "1,1,1", "1", &x, &y][..], false, 1.0),
        ("2", &["add", "1,1,1", "1,1,1", &y], false, 2.0),
        ("3", &["alias", "1,1,1", "1,1,1", &y, &y], false, 3.0),
        ("4", &["alias", "1,1,1", "1,1,1", &x, &y], true, 2.0),
    ] {
        let result = mount.path("jobs").join(job).join("result");
        std::fs::create_dir_all(&result).expect("mkdir");
        let succeeds = |attempt| {
            let mut command = mount.command(words);
            command.env("KOS_RESULT", &result).env("KOS_ATTEMPT", attempt).env("KOS_DEVICE", "cpu");
            command.output().expect("the program").status.success()
        };
        assert_eq!((succeeds("1"), succeeds("2")), (true, may_repeat), "{words:?}");
        assert_eq!(mount.values::<f32>("y"), [expected], "{words:?}");
    }
}
