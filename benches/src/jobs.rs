//! Compares jobs with other ways of starting programs: a shell, `xargs` and, if installed, task-spooler,
//! Dask, Ray and Slurm.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kos_tests::{Daemon, binary};

use crate::work::{SCALE, seal};
use crate::{PEER_NOT_INSTALLED, RAM_BYTES, is_selected};

/// The number of no-op programs in a throughput run.
const PROGRAMS: u64 = 1000;
/// The number of tasks in the large array job.
const TASKS: u64 = 10_000;
/// The number of tasks in the batched array job, which runs `BATCH` tasks per process.
const BATCHED: u64 = 100_000;
const BATCH: u64 = 5000;
/// A no-op WebAssembly module: `(module (memory (export "memory") 17) (func (export "_start")))`. 17 pages is
/// the initial memory of a Rust program.
const NOOP_WASM: &[u8] = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x05\x03\x01\0\x11\
    \x07\x13\x02\x06memory\x02\0\x06_start\0\0\x0a\x04\x01\x02\0\x0b";
/// The number of jobs that are run in sequence to measure the time to the first byte of output.
const JOBS: u64 = 100;
/// The number of pending jobs in the `kos ps` benchmark.
const LISTED: u64 = 5000;
const LIGHT: &str = "sandbox = \"light\"";
/// The interval at which a job's output is polled for its first byte.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

fn wait(jobs: &Path, name: &str) {
    let exit = fs::read_to_string(jobs.join("by-name").join(name).join("wait")).expect("wait");
    assert_eq!(exit, "0\n", "{name}");
}

/// Returns the median time from starting a program until its first byte of output is readable. `begin` starts
/// the program and returns its output file.
fn to_first_byte(mut begin: impl FnMut(u64) -> File) -> Duration {
    let mut took: Vec<_> = (0..JOBS / *SCALE + 1)
        .map(|n| {
            let start = Instant::now();
            let mut output = begin(n);
            while output.read(&mut [0]).expect("read") == 0 {
                std::thread::sleep(POLL_INTERVAL);
            }
            start.elapsed()
        })
        .collect();
    took.sort_unstable();
    took[took.len() / 2]
}

fn by_shell(dir: &Path) -> Duration {
    to_first_byte(|n| {
        let path = dir.join(format!("output-{n}"));
        let output = File::create(&path).expect("create");
        Command::new("sh").args(["-c", "echo x"]).stdout(output).status().expect("sh");
        File::open(path).expect("open")
    })
}

fn by_job(jobs: &Path, sandbox: &str) -> Duration {
    to_first_byte(|n| {
        let name = format!("first-{sandbox}-{n}");
        fs::write(jobs.join(&name), format!("#!/bin/sh\n#KOS --sandbox={sandbox}\necho x\n"))
            .expect("dropped");
        File::open(jobs.join("by-name").join(name).join("stdout")).expect("open")
    })
}

/// Times `run` and returns the number of programs completed per second.
fn rate(count: u64, run: impl FnOnce(u64)) -> f64 {
    let (start, count) = (Instant::now(), (count / *SCALE).max(1));
    run(count);
    count as f64 / start.elapsed().as_secs_f64()
}

fn array(jobs: &Path, count: u64, program: &str, more: &str) -> f64 {
    rate(count, |count| {
        let text = format!("command = [{program:?}]\narray = {count}\n{more}\n");
        fs::write(jobs.join("array"), text).expect("dropped");
        wait(jobs, "array");
    })
}

fn single(jobs: &Path) -> f64 {
    rate(PROGRAMS, |count| {
        (0..count).for_each(|n| fs::write(jobs.join(format!("one-{n}")), "#!/bin/sh\n").expect("dropped"));
        (0..count).for_each(|n| wait(jobs, &format!("one-{n}")));
    })
}

fn shell(script: &str, count: u64) {
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash", &count.to_string()]).stdout(Stdio::null());
    assert!(bash.status().expect("bash").success(), "{script}");
}

fn xargs(count: u64) -> f64 {
    rate(count, |count| shell("seq $1 | xargs -P $(nproc) -n 1 true", count))
}

/// Measures task-spooler in programs per second. Returns `None` if it is not installed.
fn spooler() -> Option<f64> {
    let is_installed =
        Command::new("tsp").arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok();
    is_installed.then(|| {
        let script = "export TS_SOCKET=$(mktemp -u) TS_MAXFINISHED=10; tsp -S $(nproc)\n\
                      for _ in $(seq $1); do tsp -n true; done; tsp -w; tsp -K";
        rate(PROGRAMS, |count| shell(script, count))
    })
}

/// Runs a script from `benches/peers` that measures another scheduler, and returns the rates that it prints.
/// The error is the reason that the table shows instead of a rate.
fn peer(script: &str, count: u64) -> Result<Vec<f64>, &'static str> {
    let mut words = script.split(' ');
    let program = kos_tests::repository().join("benches/peers").join(words.next().expect("a script"));
    let output = Command::new(program).args(words).arg(count.to_string()).output().expect("a script");
    if output.status.code() == Some(PEER_NOT_INSTALLED) {
        return Err("not installed");
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    let rates = printed.split_whitespace().map(|rate| rate.parse().ok()).collect::<Option<Vec<_>>>();
    rates.filter(|rates| output.status.success() && !rates.is_empty()).ok_or_else(|| {
        eprintln!(
            "{script} failed ({}):\n{printed}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        "failed"
    })
}

/// Measures array jobs with many short tasks.
fn large_arrays(daemon: &Daemon) {
    let jobs = daemon.mount().join("jobs");
    let reference = xargs(TASKS);
    let row = |what: &str, by: &str, rate: f64| {
        println!("| {what} | {by} | {rate:.0} /s | {:.2} |", rate / reference);
    };
    let programs = format!("{TASKS} programs that do nothing");
    row(&programs, "xargs", reference);
    row(&programs, "an array, light sandbox", array(&jobs, TASKS, "true", LIGHT));
    let module = daemon.mem().join("nothing.wasm");
    fs::write(&module, NOOP_WASM).expect("a module");
    let batch = format!("batch = {}", (BATCH / *SCALE).max(1));
    let rate = array(&jobs, BATCHED, &module.to_string_lossy(), &batch);
    row(&format!("{BATCHED} tasks in wasm that do nothing"), &format!("an array, {BATCH} a process"), rate);
}

/// Starts a new node, submits many jobs that stay pending, and measures how long `kos ps` takes to list them.
fn list_pending_jobs() {
    let (daemon, count) = (Daemon::start(), (LISTED / *SCALE).max(1));
    for n in 0..count {
        let job = daemon.mount().join(format!("jobs/waits-{n}"));
        fs::write(job, "#!/bin/sh\n#KOS --on=node=nowhere\n").expect("dropped");
    }
    let mut took = [(); 5].map(|()| {
        let (start, mut ps) = (Instant::now(), Command::new(binary("kos")));
        let printed =
            ps.args(["ps", "-n", &count.to_string(), "--mount"]).arg(daemon.mount()).output().expect("kos");
        assert!(printed.status.success(), "{printed:?}");
        start.elapsed()
    });
    took.sort_unstable();
    println!("| {count} jobs that wait are listed, median | kos ps | {:.2} s | |", took[2].as_secs_f64());
}

/// Measures how long a job takes to map a 1 GiB file that the previous job wrote, compared with a file in
/// `/dev/shm`.
fn map_previous_output(daemon: &Daemon) {
    // The script maps the file, reads its first, middle and last byte, and prints the elapsed milliseconds.
    let map = "import mmap, sys, time\n\
               start = time.perf_counter()\n\
               with open(sys.argv[1]) as file: region = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)\n\
               assert region[0] and region[len(region) // 2] and region[-1]\n\
               print((time.perf_counter() - start) * 1000)\n";
    let (jobs, region) = (daemon.mount().join("jobs"), daemon.mem().join("handed-on"));
    let write = |path: &Path| format!("yes | head -c {} > {}", (1_u64 << 30) / *SCALE, path.display());
    let by_job = |name: &str, command: &[&str]| {
        fs::write(jobs.join(name), format!("command = {command:?}\n")).expect("dropped");
        wait(&jobs, name);
        fs::read_to_string(jobs.join("by-name").join(name).join("stdout")).expect("stdout")
    };
    by_job("writes", &["sh", "-c", &write(&region)]);
    seal(&region, &daemon.mount().join("sys/metrics"));
    let took: f64 =
        by_job("maps", &["python3", "-c", map, &region.to_string_lossy()]).trim().parse().expect("ms");
    let other = Path::new("/dev/shm/kos-bench-handed-on");
    shell(&write(other), 0);
    let output = Command::new("/usr/bin/python3").args(["-c", map]).arg(other).output().expect("python3");
    fs::remove_file(other).expect("remove");
    let reference: f64 = String::from_utf8_lossy(&output.stdout).trim().parse().expect("ms");
    println!(
        "| a sealed region of a job mapped by the next one | /dev/shm, without jobs | {reference:.2} ms | 1.0 |"
    );
    println!("| | kosfs | {took:.2} ms | {:.1} |", took / reference);
}

/// Multiplies two matrices in 16 tiles with one job per tile, and compares the time with numpy on the same
/// cores.
fn tiles(daemon: &Daemon) {
    const SIDE: u64 = 4;
    let size = 4096 / *SCALE / SIDE * SIDE;
    let (jobs, dir, tile) = (daemon.mount().join("jobs"), daemon.mem().join("tiles"), size / SIDE);
    fs::create_dir(&dir).expect("mkdir");
    let strip = 1.5_f32.to_ne_bytes().repeat((size * tile) as usize);
    for n in 0..SIDE {
        for name in ["a", "b"] {
            fs::write(dir.join(format!("{name}{n}")), &strip).expect("a strip");
        }
        (0..SIDE).for_each(|m| {
            let file = File::create(dir.join(format!("c{n}{m}"))).expect("a tile");
            file.set_len(tile * tile * 4).expect("its size");
        });
    }
    let start = Instant::now();
    for (n, m) in (0..SIDE * SIDE).map(|tile| (tile / SIDE, tile % SIDE)) {
        let path = |name: String| format!("{:?}", dir.join(name));
        let (a, b, c) = (path(format!("a{n}")), path(format!("b{m}")), path(format!("c{n}{m}")));
        let text =
            format!("kernel = \"matmul_f32\"\nargs = [{a}, {b}, {c}, {tile}, {size}, {tile}]\ncpus = 1\n");
        fs::write(jobs.join(format!("tile{n}{m}")), text).expect("dropped");
    }
    (0..SIDE * SIDE).for_each(|tile| wait(&jobs, &format!("tile{}{}", tile / SIDE, tile % SIDE)));
    let took = start.elapsed().as_secs_f64();
    let script = format!(
        "import numpy, time\na = numpy.full(({size}, {size}), 1.5, 'f4')\na[:64] @ a\n\
         start = time.perf_counter()\na @ a\nprint(time.perf_counter() - start)\n"
    );
    let output = Command::new("/usr/bin/python3").args(["-c", &script]).output().expect("python3");
    let reference: f64 = String::from_utf8_lossy(&output.stdout).trim().parse().expect("seconds");
    println!("| {size} x {size} numbers multiplied | numpy | {reference:.2} s | 1.0 |");
    println!("| | kosfs, 16 jobs | {took:.2} s | {:.1} |", took / reference);
}

pub(crate) fn run() {
    if !is_selected("programs") {
        return;
    }
    let daemon = Daemon::with_ram(RAM_BYTES);
    let jobs = daemon.mount().join("jobs");
    println!("\n### Jobs\n\n| what | by | | beside the first |\n|---|---|---|---|");
    let reference = by_shell(&daemon.state());
    let row = |by: &str, took: Duration| {
        let (ms, times) = (took.as_secs_f64() * 1000.0, took.as_secs_f64() / reference.as_secs_f64());
        println!("| submit to the first byte, median | {by} | {ms:.1} ms | {times:.1} |");
    };
    row("a shell, without a scheduler", reference);
    row("a job, light sandbox", by_job(&jobs, "light"));
    row("a job", by_job(&jobs, "full"));
    let reference = xargs(PROGRAMS);
    let row = |by: &str, rate: f64| {
        println!("| programs that do nothing | {by} | {rate:.1} /s | {:.3} |", rate / reference)
    };
    row("xargs", reference);
    row("an array, light sandbox", array(&jobs, PROGRAMS, "true", LIGHT));
    row("an array", array(&jobs, PROGRAMS, "true", ""));
    row("a job for each", single(&jobs));
    match spooler() {
        Some(rate) => row("task-spooler", rate),
        None => println!("| programs that do nothing | task-spooler | not installed | |"),
    }
    for (name, script, count) in [
        ("Dask", "with_python.py dask", PROGRAMS),
        ("Ray", "with_python.py ray", PROGRAMS),
        ("Slurm", "with_slurm.sh", 20),
    ] {
        match peer(script, (count / *SCALE).max(1)) {
            Ok(rates) => {
                row(name, rates[0]);
                rates[1..]
                    .iter()
                    .for_each(|rate| row(&format!("{name}, functions in place of programs"), *rate));
            }
            Err(reason) => println!("| programs that do nothing | {name} | {reason} | |"),
        }
    }
    large_arrays(&daemon);
    list_pending_jobs();
    map_previous_output(&daemon);
    tiles(&daemon);
}
