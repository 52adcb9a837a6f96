//! Tests of the values in job files: their usual spellings, their bounds, and the umask.

use kos_core::job::spec::{self, Spec};
use kos_core::job::umask;
use kos_types::{JobOp, Submitter};

use crate::job::{run, start, submit};

fn parse(text: &str) -> Spec {
    spec::parse(text.as_bytes()).unwrap_or_else(|e| panic!("{text}: {e}"))
}

fn submission(text: &str, mask: Option<u32>) -> JobOp {
    let (submitter, mode) = (Submitter::default(), JobOp::mode_with_umask(0o644, mask));
    JobOp::Submit { file_name: "x".into(), submitter, mode, text: text.into(), again: None }
}

#[test]
fn numbers_and_booleans_reach_the_program_as_typed() {
    let yaml = ["10", "3.10", "007", "1e-4", "-1", "True"]
        .map(|word| (word, format!("command: [echo, {word}]\nargs: [{word}]\nenv: {{N: {word}}}\n")));
    let toml = ["10", "3.10", "1e-4", "-1", "true"]
        .map(|word| (word, format!("command = ['echo', {word}]\nargs = [{word}]\nenv = {{N = {word}}}\n")));
    for (word, text) in yaml.into_iter().chain(toml) {
        let spec = parse(&text);
        assert_eq!(spec.command.expect("a command"), ["echo", word], "{text}");
        assert_eq!(spec.args, [word], "{text}");
        assert_eq!(spec.env, [("N".to_owned(), word.to_owned())], "{text}");
    }
}

#[test]
fn yaml_is_recognised_by_any_usual_first_line() {
    for first in ["--- # comment", "per-node: 1\nranks: 1", "name : x"] {
        assert_eq!(
            parse(&format!("{first}\ncommand: true\n")).command.expect("a command"),
            ["/bin/sh", "-c", "true"]
        );
    }
}

#[test]
fn sizes_and_durations_are_the_same_in_every_format() {
    for (size, bytes) in [("1.5G", 3 << 29), ("512MB", 512_000_000), ("1GiB", 1 << 30), ("1g", 1 << 30)] {
        for text in [
            format!("command = 'x'\nmem = '{size}'\ntime = '1h30m'\n"),
            format!("command: x\nmem: {size}\ntime: 1.5h\n"),
            format!("#!/bin/sh\n#KOS --mem={size}\n#SBATCH --time=1h30m\n"),
        ] {
            let spec = parse(&text);
            assert_eq!((spec.mem_bytes, spec.time_secs), (Some(bytes), Some(5400)), "{text}");
        }
    }
    assert_eq!(
        parse("#!/bin/sh\n#SBATCH --mem=512MB\n").mem_bytes,
        Some(512 << 20),
        "Slurm's units are binary"
    );
}

#[test]
fn value_beyond_its_bound_is_refused_with_the_key_and_the_limit() {
    // Each `@` is replaced by filler. The last number is the length of the rest of the value.
    for (key, text, limit, rest) in [
        ("command", "command = ['@']", 4095, 0),
        ("args", "command = ['x']\nargs = ['@']", 131_071, 0),
        ("env", "command = ['x']\nenv = {A = '@'}", 131_071, 2),
        ("on", "command = ['x']\non = ['@']", 1024, 0),
        ("with", "command = ['x']\nwith = ['@']", 1024, 0),
        ("apart", "command = ['x']\napart = ['@']", 1024, 0),
        ("account", "#!/bin/sh\n#SBATCH --account=@\n", 1024, 0),
        ("chdir", "#!/bin/sh\n#SBATCH --chdir=/@\n", 4095, 1),
    ] {
        let [longest, too_long] =
            [limit, limit + 1].map(|len: usize| text.replace('@', &"x".repeat(len - rest)));
        let mut fs = start();
        submit(&mut fs, "x", longest.as_bytes(), None).expect(key);
        let why = submit(&mut fs, "x", too_long.as_bytes(), None).expect_err(key).to_string();
        assert!(why.contains(key) && why.contains(&format!("the limit is {limit}")), "{why}");
        assert!(
            spec::parse(too_long.as_bytes()).is_ok(),
            "{key}: a job that is already stored must still parse"
        );
    }
    let labels: Vec<_> = (0..4097).map(|number| format!("l{number}")).collect();
    let text = format!("command = 'x'\non = {labels:?}");
    let why = submit(&mut start(), "x", text.as_bytes(), None).expect_err("too many").to_string();
    assert!(why.contains("the limit is 4096"), "{why}");
}

#[test]
fn umask_is_octal_in_every_spelling() {
    for text in ["command: x\numask: 027", "command = 'x'\numask = 0o27", "#!/bin/sh\n#KOS --umask=0027\n"] {
        assert_eq!(parse(text).umask, Some(0o027), "{text}");
    }
    for mask in ["8", "1000", "u=rwx"] {
        let why = spec::parse(format!("command: x\numask: {mask}").as_bytes()).expect_err(mask).to_string();
        assert!(why.starts_with("line 2: ") && why.contains("octal"), "{why}");
    }
}

#[test]
fn submitters_umask_is_stored_with_the_job() {
    let mut fs = start();
    for mask in [None, Some(0), Some(0o002), Some(0o777)] {
        let job = run(&mut fs, submission("command: x", mask)).expect("accepted");
        assert_eq!(umask(&fs.tables, &job), Ok(mask));
        assert_eq!(kos_core::read::lookup(&fs.tables, job.dir, b"stdout").map(|attr| attr.mode), Ok(0o600));
    }
}

#[test]
fn umask_key_is_accepted() {
    run(&mut start(), submission("command: x\numask: 002", None)).expect("accepted");
}
