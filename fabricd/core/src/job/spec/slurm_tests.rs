//! Tests of a script's `#SBATCH` options.

use alloc::borrow::ToOwned;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};

use super::file_pattern::{PatternValues, fill};
use super::slurm_options::{Command, Effect};
use super::*;

/// Returns a script with one `#SBATCH` line for each part between bars.
fn script(options: &str) -> String {
    options.split('|').fold("#!/bin/bash\n".to_owned(), |text, one| text + "#SBATCH " + one + "\n")
}

fn submitted(options: &str) -> Result<Spec> {
    parse(&marked(script(options).as_bytes()))
}

fn good(options: &str) -> Spec {
    submitted(options).unwrap_or_else(|e| panic!("{options}: {e}"))
}

#[test]
fn labels_are_kept_and_inert_options_are_listed() {
    let spec = good("-p long --account=me   # a comment|--qos high --mail-type=END,FAIL -s --job 'a b'");
    assert_eq!(spec.name.as_deref(), Some("a b"));
    let slurm = Slurm {
        ignored: vec!["mail-type", "oversubscribe"],
        partition: Some("long".into()),
        account: Some("me".into()),
        qos: Some("high".into()),
        ..Slurm::default()
    };
    assert_eq!(Spec { name: None, ..spec }, Spec { slurm: Some(slurm), ..Spec::default() });
}

#[test]
fn exactly_the_refused_options_of_the_table_are_refused() {
    for row in Command::Sbatch.options() {
        let name = row.definition.name;
        let value = if row.definition.value == getopt::Value::Required { "=1" } else { "" };
        let is_refused = submitted(&format!("--{name}{value}"))
            .is_err_and(|e| e.step().contains("option is not supported"));
        assert_eq!(is_refused, row.effect == Effect::Refused, "{name}");
    }
}

#[test]
fn later_option_replaces_earlier_one() {
    for (earlier, later) in [
        ("-w a", "-w b"),
        ("-w a,b", "--nodelist="),
        ("-x a", "--exclude="),
        ("-C a", "-C b"),
        ("-d afterok:1,singleton,after:2", "-d 3"),
        ("--export=A=1", "--export=B=2"),
        ("--exclusive", "--oversubscribe"),
        ("--no-requeue", "--requeue"),
    ] {
        assert_eq!(good(&format!("{earlier}|{later}")), good(&format!("|{later}")), "{earlier} {later}");
    }
    assert_eq!(good("--mem-per-cpu=20M|--mem=200M|-c2").mem_bytes, Some(200 << 20));
}

#[test]
fn stored_job_of_release_0_4_keeps_its_meaning() {
    let stored = |options| parse(script(options).as_bytes()).expect(options);
    assert_eq!(stored("-C a|-C b").on, ["a", "b"]);
    assert_eq!((stored("-a 0-0%1").array, good("-a 0-0%1").task_id_count()), (None, 1));
    assert_eq!(stored("-n2 --ntasks-per-node=1").ranks, None);
    let slurm =
        stored("--exclusive=yes --deadline=never -m plane=4 --gpus-per-task=1").slurm.expect("options");
    assert_eq!((slurm.is_exclusive, slurm.deadline, slurm.variables), (false, None, Vec::new()));
    let loose = "--t=5 --no-requeue=1 -O1 --propagate STACK -J -x";
    assert_eq!(stored(loose), stored("-t5 --no-requeue -O --propagate=STACK -J-x"));
    assert!(submitted(loose).is_err());
}

#[test]
fn requests_per_gpu_and_per_node_size_each_machine() {
    let size = |options| {
        let spec = good(options);
        (spec.ranks.map_or(1, |ranks| ranks.count), spec.cpus, spec.mem_bytes)
    };
    assert_eq!(size("--cpus-per-gpu=3 --mem-per-gpu=1G --gpus=4 -N2"), (2, Some(6), Some(2 << 30)));
    assert_eq!(size("-n4 --ntasks-per-node=2 -c3"), (2, Some(6), None));
    assert_eq!(size("-n3 --ntasks-per-node=1 -N1-4"), (3, Some(1), None));
    assert_eq!([size("-n8 -O"), size("--mincpus=4 -n2")], [(1, Some(1), None), (1, Some(4), None)]);
    for wrong in ["--mem-per-gpu=1G", "-N1 -n2 --ntasks-per-node=1", "-m plane=2", "--gpu-bind=map_gpu:1"] {
        assert!(submitted(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn comment_may_have_any_encoding() {
    assert_eq!(parse(b"#!/bin/sh\n#SBATCH -t 1 # d\xeda\n").map(|spec| spec.time_secs), Ok(Some(60)));
    assert!(parse(b"#!/bin/sh\n#SBATCH -o d\xeda\n").is_err());
}

#[test]
fn exclude_takes_ranges() {
    assert_eq!(good("-x n[09-10]").on, ["!node=n09", "!host=n09", "!node=n10", "!host=n10"]);
    assert!(parse(b"#!/bin/sh\n#SBATCH -x a[1-999] -x b[1-999]").is_err());
}

#[test]
fn unsupported_options_are_reported_together() {
    let text = "#!/bin/sh\n#SBATCH --nodelist=a,b\n#SBATCH --mem=1G\n#SBATCH --licenses=x --constraint=x|y\n";
    let error = parse(text.as_bytes()).expect_err("refused").to_string();
    let begins: Vec<_> = error.lines().map(|line| &line[..line.len().min(15)]).collect();
    assert_eq!(begins, ["line 2: nodelis", "line 4: license", "line 4: constra"], "{error}");
}

#[test]
fn one_script_has_the_cores_of_all_its_tasks() {
    let all = |options| {
        let spec = good(options);
        (spec.cpus, spec.mem_bytes, spec.gpus)
    };
    assert_eq!(all("--ntasks=4"), (Some(4), None, 0));
    assert_eq!(all("-N 1 -n4 -c2 --mem-per-cpu=1G --gpus-per-task=1"), (Some(8), Some(8 << 30), 4));
    assert_eq!(all("--nodes=1 --ntasks-per-node=8 --mem=0"), (Some(8), None, 0));
    assert_eq!(all("-N 2 -n 6 -c 2 --gpus=4"), (Some(6), None, 2), "of each machine");
    assert_eq!(all("--nodes=2-4 --ntasks-per-node=3 --mem-per-cpu=1G"), (Some(3), Some(3 << 30), 0));
    let ranks = |options| good(options).ranks.map(|ranks| (ranks.count, ranks.has_steps));
    assert_eq!([ranks("-N3"), ranks("-N3 -n2"), ranks("-N1 -n9")], [Some((3, true)), Some((2, true)), None]);
    assert_eq!(all("--gres=gpu:a100:2 --mem=16gb"), (None, Some(16 << 30), 2));
    assert_eq!(all("--gres=gpu|--mem=512000K"), (None, Some(500 << 20), 1));
    assert_eq!(all("--comment=it's|--mem=64Mi"), (None, Some(64 << 20), 0));
    assert_eq!(all("--gpus=h200:3"), (None, None, 3));
}

#[test]
fn a_signal_comes_once_before_the_time_is_over() {
    let parsed = |options: &str| {
        let spec = good(options);
        let to_script = spec.slurm.and_then(|slurm| slurm.signal).map(|warning| warning.to_script);
        (to_script, spec.checkpoint.map(|parsed| (parsed.signal, parsed.every_secs, parsed.is_once)))
    };
    assert_eq!(parsed("--signal=USR2@90|--time=2"), (Some(false), Some((12, 30, true))));
    assert_eq!(parsed("--signal B:SIGUSR1 -t 5"), (Some(true), Some((10, 240, true))));
    assert_eq!(parsed("--signal=10@900 -t 5"), (Some(false), Some((10, 1, true))), "as soon as it can");
    assert_eq!(parsed("--signal=USR2@90"), (Some(false), None), "its time is never over");
    for wrong in ["KILL@9", "USR1@x", "R:USR1@9"] {
        let text = format!("#!/bin/sh\n#SBATCH --signal={wrong}\n");
        assert!(parse(text.as_bytes()).is_err(), "{wrong}");
    }
}

#[test]
fn times_and_arrays_use_slurm_syntax() {
    for (time, secs) in [
        ("90", 5400),
        ("90:00", 5400),
        ("2:00:00", 7200),
        ("1-0", 86_400),
        ("1-02:03", 93_780),
        ("1-0:0:1", 86_401),
    ] {
        assert_eq!(good(&format!("-t {time}")).time_secs, Some(secs), "{time}");
    }
    for unlimited in ["UNLIMITED", "infinite", "-1", "0", "0:0:0", "0-0"] {
        assert_eq!(good(&format!("--time={unlimited}")).time_secs, None, "{unlimited}");
    }
    let numbers = |array: &str| {
        let array = good(&format!("--array={array}")).tasks();
        let numbers: Vec<u32> = (0..array.batches()).map(|index| array.number(index)).collect();
        (numbers, array.last(array.count - 1), array.at_once)
    };
    assert_eq!(numbers("1,3,5-7%2"), (vec![1, 3, 5, 6, 7], 7, 2));
    assert_eq!(numbers("9,0-8:4,4"), (vec![0, 4, 8, 9], 9, u32::MAX));
    assert_eq!(numbers("5%1"), (vec![5], 5, 1));
    assert_eq!(numbers("5"), (vec![5], 5, u32::MAX));
}

#[test]
fn files_and_variables() {
    let spec = good("--output=%x-%j.out -e %A_%3a --chdir=/kos/mem|--export=ALL,A=b,C=");
    let slurm = spec.slurm.expect("its lines");
    assert_eq!(slurm.chdir.as_deref(), Some("/kos/mem"));
    assert_eq!(spec.env, [("A".to_owned(), "b".to_owned()), ("C".to_owned(), String::new())]);
    assert_eq!(slurm.export, Export::All);
    let exported = |of: &str| good(&format!("--export={of}")).slurm.expect("its lines").export;
    for none in ["NONE", "none", "A=b", "NIL"] {
        assert_eq!(exported(none), Export::Nothing, "{none}");
    }
    assert_eq!(exported("A,B=1,C"), Export::Named(vec!["A".to_owned(), "C".to_owned()]));
    let of = PatternValues { job: 12, id: 20, task: Some(7), name: "sum", user: "me", node: "n1" };
    let names =
        [spec.output, spec.error, Some("%u/%N-%5j-%b-100%%.txt".to_owned()), Some("a\\%j".to_owned())];
    let names = names.map(|name| fill(&name.expect("a pattern"), &of).expect("known"));
    assert_eq!(names, ["sum-20.out", "12_007", "me/n1-00020-7-100%.txt", "a%j"]);
    assert_eq!(["%", "%q", "a%9"].map(|name| fill(name, &of)), [const { None }; 3]);
}

#[test]
fn core_limit_does_not_depend_on_option_order() {
    for options in ["-N 64 -n 512 -c 16", "-n 512 -c 16|-N 64", "-c 16 --tasks-per-node=8 -N 64"] {
        assert_eq!(good(options).cpus, Some(128), "{options}");
    }
    for options in ["-n 512 -c 32 -N 2", "-N 2 -n 512 -c 32", "-N 64 -n 512 -c 16 -N 1"] {
        let refused = parse(format!("#!/bin/sh\n#SBATCH {options}\n").as_bytes()).expect_err(options);
        assert!(refused.to_string().contains("8192 cores"), "{refused}");
    }
}

#[test]
fn constraints_and_exclusions_become_labels() {
    assert_eq!(good("-C a100&ib -x n1").on, ["a100", "ib", "!node=n1", "!host=n1"]);
}
