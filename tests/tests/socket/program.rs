//! Holds a test's open files in another process.
//!
//! If the test process held them, the children of all other tests would inherit them and close them at exec. Such a
//! close flushes the file's buffered writes, and it blocks if the mount is paused or cut off.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

/// Runs each line of its input in a new directory, and prints the error number or 0.
const INTERPRETER: &str = "
import os, sys
os.mkdir(sys.argv[1])
os.chdir(sys.argv[1])
files = [os.open('.', os.O_RDONLY)]
def create(name, flags=0):
    file = os.open(name, os.O_CREAT | os.O_WRONLY | flags)
    os.write(file, name.encode())
    return file
for line in sys.stdin:
    try:
        exec(line)
        print(0, flush=True)
    except OSError as error:
        print(error.errno, flush=True)
";

/// A Python process that runs statements for the test.
pub(crate) struct Program {
    child: Child,
    results: mpsc::Receiver<i32>,
}

impl Program {
    pub(crate) fn start(dir: &Path) -> Self {
        let mut child = Command::new("python3")
            .args(["-c", INTERPRETER])
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3");
        let (output, (sender, results)) =
            (BufReader::new(child.stdout.take().expect("stdout")), mpsc::channel());
        thread::spawn(move || {
            output.lines().try_for_each(|line| sender.send(line.expect("read").parse().expect("a number")))
        });
        Self { child, results }
    }

    pub(crate) fn begin(&self, line: &str) {
        writeln!(self.child.stdin.as_ref().expect("stdin"), "{line}").expect("write");
    }

    pub(crate) fn result_within(&self, time: Duration) -> Option<i32> {
        self.results.recv_timeout(time).ok()
    }

    pub(crate) fn run(&self, line: &str) -> i32 {
        self.begin(line);
        self.result_within(DEADLINE).expect(line)
    }

    pub(crate) fn finish(mut self) {
        self.begin("sys.exit()");
        assert!(self.child.wait().expect("wait").success());
    }
}
