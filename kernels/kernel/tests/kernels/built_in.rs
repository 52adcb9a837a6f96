//! Compares the results of the built-in kernels with plain Rust loops.

use super::{Place, some};

const NONE: [&str; 2] = ["-", "1,1,1"];

fn run(place: &Place, name: &str, words: &[&str]) {
    place.run(&[&[name], &NONE[..], words].concat());
}

#[test]
fn rows_of_numbers() {
    let place = Place::new();
    let (x, y) = (some(1003, 1), some(1005, 2));
    let (x_path, y_path) = (place.region("x", &x), place.region("y", &y));
    run(&place, "axpy_f32", &["3", &x_path, &y_path]);
    let mut expected = y;
    expected.iter_mut().zip(&x).for_each(|(y, x)| *y += 3.0 * x);
    assert_eq!(place.values::<f32>("y"), expected, "the tail of y is unchanged");
    run(&place, "copy", &[&x_path, &y_path]);
    expected[..1003].copy_from_slice(&x);
    assert_eq!(place.values::<f32>("y"), expected);
    let sum = place.region("sum", &[0f64]);
    run(&place, "reduce_f32", &[&x_path, &sum]);
    assert_eq!(place.values::<f64>("sum"), [x.iter().map(|&x| f64::from(x)).sum::<f64>()]);
    run(&place, "fill_f32", &[&x_path, "-2.5"]);
    assert_eq!(place.values::<f32>("x"), [-2.5; 1003]);
}

#[test]
fn sums_of_whole_numbers_have_room() {
    let place = Place::new();
    let (x, sum) = (place.region("x", &[i32::MAX; 101]), place.region("sum", &[0i64]));
    run(&place, "reduce_i32", &[&x, &sum]);
    assert_eq!(place.values::<i64>("sum"), [101 * i64::from(i32::MAX)]);
}

#[test]
fn sorting_and_counting() {
    let place = Place::new();
    let mut x = some(10_001, 3);
    let path = place.region("x", &x);
    run(&place, "sort_f32", &[&path]);
    x.sort_unstable_by(f32::total_cmp);
    assert_eq!(place.values::<f32>("x"), x);
    let counts = place.region("counts", &[9u64; 4]);
    run(&place, "histogram_f32", &[&path, &counts, "-8", "0"]);
    let expected = [-8.0, -6.0, -4.0, -2.0]
        .map(|low| x.iter().filter(|&&x| (low..low + 2.0).contains(&x)).count() as u64);
    assert_eq!(place.values::<u64>("counts"), expected);
}

#[test]
fn products_of_matrices() {
    let place = Place::new();
    let (m, k, n) = (17, 33, 5);
    let (a, b) = (some(m * k, 4), some(k * n, 5));
    let (a_path, b_path) = (place.region("a", &a), place.region("b", &b));
    let c_path = place.region("c", &vec![1f32; m * n]);
    run(&place, "matmul_f32", &[&a_path, &b_path, &c_path, "17", "33", "5"]);
    let entry = |at: usize| (0..k).map(|i| a[at / n * k + i] * b[i * n + at % n]).sum::<f32>();
    assert_eq!(place.values::<f32>("c"), (0..m * n).map(entry).collect::<Vec<_>>());
}

#[test]
fn a_region_is_given_once() {
    let place = Place::new();
    let x = place.region("x", &[1f32; 4]);
    assert!(place.fails(&["axpy_f32", "-", "1,1,1", "2", &x, &x]).contains("same file for two arguments"));
}
