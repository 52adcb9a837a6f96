//! Measures how much network traffic the scheduler saves by running jobs on the machines that cache their
//! input files.
//!
//! Two examples run on three machines, with and without declaring their input files. The benchmark counts all
//! bytes that cross the network, including the bytes that fill the caches.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::is_selected;

/// The RAM that each machine uses for file data. With this size, a machine can cache all input files of the
/// word count, but only some of the six of the matrix product.
const TIER: &str = "32M";
/// How many times each of the [`EXAMPLES`] repeats its set of six jobs.
const ROUNDS: u32 = 20;
/// The directory name and display name of each example.
const EXAMPLES: [(&str, &str); 2] = [("word_count", "word count"), ("matrix_product", "matrix product")];

/// Three simulated machines in namespaces, which are stopped on drop.
struct Machines {
    process: Child,
    commands: Option<ChildStdin>,
    responses: BufReader<ChildStdout>,
}

impl Machines {
    fn start() -> Self {
        let script = kos_tests::repository().join("benches/peers/with_machines.sh");
        let programs = kos_tests::binary("kos").with_file_name("");
        let mut command = Command::new(script);
        command.arg("3").arg(programs).args(["--tier-ram", TIER]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a script");
        let answers = BufReader::new(process.stdout.take().expect("stdout"));
        Self { commands: process.stdin.take(), process, responses: answers }
    }

    /// Runs a shell command on machine 1, and returns the number of bytes that crossed the network meanwhile.
    fn run(&mut self, line: &str) -> u64 {
        writeln!(self.commands.as_mut().expect("stdin"), "{line}").expect("a script that reads");
        let mut response = String::new();
        self.responses.read_line(&mut response).expect("a line");
        let bytes = response.trim().strip_prefix("0 ").and_then(|bytes| bytes.parse().ok());
        bytes.unwrap_or_else(|| panic!("{line}: {response}"))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        drop(self.commands.take());
        self.process.wait().expect("a script");
    }
}

/// Runs an example and returns its network traffic in MB, as `(first round, sum of all later rounds)`.
fn network_traffic(example: &str, variables: &str) -> (f64, f64) {
    let script = kos_tests::repository().join("examples").join(example).join("run.sh");
    let mut machines = Machines::start();
    let mut rounds =
        |count: u32| machines.run(&format!("{variables} ROUNDS={count} {}", script.display())) as f64 / 1e6;
    // With zero rounds, the example only writes its input files. Do that first, so that this traffic is not
    // counted.
    rounds(0);
    (rounds(1), rounds(ROUNDS - 1))
}

pub(crate) fn table() {
    if !is_selected("data") {
        return;
    }
    println!("\n### Jobs that say what they read, on three machines\n");
    println!(
        "| MB over the network | first round | each later one | {ROUNDS} rounds | the same blindly | less |"
    );
    println!("|---|---|---|---|---|---|");
    for (example, name) in EXAMPLES {
        let [(first, later), (blind_first, blind_later)] =
            ["", "BLIND=1"].map(|variables| network_traffic(example, variables));
        let (all, blind) = (first + later, blind_first + blind_later);
        let each = later / f64::from(ROUNDS - 1);
        println!("| {name} | {first:.0} | {each:.1} | {all:.0} | {blind:.0} | {:.1} times |", blind / all);
    }
}
