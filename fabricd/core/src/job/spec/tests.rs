//! Tests of parsing and validating job files in every format.

use alloc::borrow::ToOwned;
use alloc::string::{String, ToString};
use alloc::vec;

use alloc::vec::Vec;

use super::*;

fn good(text: &str) -> Spec {
    parse(text.as_bytes()).unwrap_or_else(|e| panic!("{text}: {e}"))
}

#[test]
fn a_script_with_options() {
    let text = "#!/bin/sh\n# comment\n#KOS --name=sum --time=10m --mem=2G\n\n#KOS --env=A=\"b c\" --args=x --args=\"y z\" --restart=no\necho\n#KOS --late=1\n";
    let spec = good(text);
    assert_eq!(
        (spec.name.as_deref(), spec.time_secs, spec.mem_bytes),
        (Some("sum"), Some(600), Some(2 << 30))
    );
    assert_eq!(spec.env, [("A".to_owned(), "b c".to_owned())]);
    assert_eq!((spec.args, spec.restart, spec.command), (vec!["x".into(), "y z".into()], false, None));
    assert_eq!(good("#!/bin/sh"), Spec::default());
    assert!(parse(b"#! /bin/sh\n\xff\xfe\0").is_ok(), "the body may be any bytes");
}

#[test]
fn toml_job_is_parsed() {
    let text = "name = \"wc\"\ncommand = [\"wc\", \"-c\"]\nargs = [\"f\"]\ntime = 60\nmem = \"1M\"\nrestart = false\n[env]\nLANG = \"C\"\n";
    let spec = good(text);
    assert_eq!(spec.command, Some(vec!["wc".into(), "-c".into()]));
    assert_eq!((spec.time_secs, spec.mem_bytes, spec.restart), (Some(60), Some(1 << 20), false));
    assert_eq!((spec.args, spec.env), (vec!["f".into()], vec![("LANG".into(), "C".into())]));
    let line = good("command = \"echo $HOME\"").command.expect("command");
    assert_eq!(line, ["/bin/sh", "-c", "echo $HOME"]);
}

#[test]
fn all_formats_parse_to_the_same_spec() {
    let script = "#!/bin/sh\n#KOS --cpus=2 --mem=64M --gpus=1 --priority=9 --array=1-9:2%5 --afterok=12,fetch --retries=3\n\
                  #KOS --backoff=10s --preempt=requeue --on=big,!old --apart=db --gang=yes\n";
    let toml = "command = []\ncpus = 2\nmem = \"64M\"\ngpus = 1\npriority = 9\narray = \"1-9:2%5\"\n\
                afterok = [12, \"fetch\"]\nretries = 3\nbackoff = 10\npreempt = \"requeue\"\non = [\"big\", \"!old\"]\n\
                apart = [\"db\"]\ngang = true\n";
    let yaml = "cpus: 2\nmem: 64M\ngpus: 1\npriority: 9\narray: 1-9:2%5\nafterok: [12, fetch]\nretries: 3\n\
                backoff: 10s\npreempt: requeue\non:\n- big\n- \"!old\"\napart: [db]\ngang: true\ncommand: [x]\n";
    let json = r#"{"cpus": 2, "mem": "64M", "gpus": 1, "priority": 9, "array": "1-9:2%5", "afterok": [12, "fetch"],
        "retries": 3, "backoff": "10s", "preempt": "requeue", "on": ["big", "!old"], "apart": ["db"], "gang": true,
        "command": ["x"]}"#;
    let script = Spec { command: Some(vec!["x".into()]), ..good(script) };
    assert_eq!(good(&toml.replace("[]", "[\"x\"]")), script);
    assert_eq!(good(yaml), script);
    assert_eq!(good(json), script);
    assert_eq!(script.tasks(), Array { first: 1, step: 2, count: 5, at_once: 5, ..Array::ONE });
    assert_eq!(script.tasks().number(4), 9);
    assert_eq!(
        script.after,
        [(DependencyKind::Done, "12".to_owned()), (DependencyKind::Done, "fetch".to_owned())]
    );
}

#[test]
fn arrays_in_batches() {
    let array = good("#!/bin/sh\n#KOS --batch=4\n#KOS --array=1-19:2%3\n").tasks();
    assert_eq!(good("command: x\nbatch: 4\narray: 1-19:2%3\n").tasks(), array);
    assert_eq!((array.count, array.at_once, array.batches()), (10, 3, 3));
    let batches = [0, 1, 2].map(|index| (array.number(index), array.last(index)));
    assert_eq!(batches, [(1, 7), (9, 15), (17, 19)]);
    let whole = good("#!/bin/sh\n#KOS --array=100000 --batch=100000 --gang=yes\n").tasks();
    assert_eq!((whole.batches(), whole.last(0)), (1, 99_999));
}

#[test]
fn array_takes_a_list_of_numbers() {
    let numbers = |array: &str| {
        let tasks = good(&format!("command = 'x'\narray = '{array}'")).tasks();
        (0..tasks.batches()).map(|index| tasks.number(index)).collect::<Vec<_>>()
    };
    assert_eq!([numbers("3,17,42"), numbers("1-2,9%2"), numbers("3")], [[3, 17, 42], [1, 2, 9], [0, 1, 2]]);
}

#[test]
fn gang_with_lower_concurrency_limit_is_rejected() {
    assert!(good("#!/bin/sh\n#KOS --array=9%9 --gang=yes\n").gang);
    let refused = parse(b"#!/bin/sh\n#KOS --array=9%8 --gang=yes\n").expect_err("one would wait");
    assert!(refused.to_string().contains("gang start together"), "{refused}");
}

#[test]
fn checkpoints_in_every_form() {
    let wanted = Some(Checkpoint { signal: 10, every_secs: 600, is_once: false });
    assert_eq!(good("#!/bin/sh\n#KOS --checkpoint=SIGUSR1:10m\n").checkpoint, wanted);
    assert_eq!(good("command = \"x\"\ncheckpoint = { every = 600, signal = \"USR1\" }\n").checkpoint, wanted);
    assert_eq!(good("command: x\ncheckpoint: {signal: USR1, every: 10m}\n").checkpoint, wanted);
}

#[test]
fn the_common_options_of_slurm() {
    let spec = good(
        "#!/bin/bash\n#SBATCH --job-name=x -t 1-02:03 --mem 512\n#SBATCH -c4 --gpus=2 --array=5\n\
         #SBATCH --dependency=afterok:3:4,afterany:5 --no-requeue\n",
    );
    assert_eq!((spec.name.as_deref(), spec.time_secs), (Some("x"), Some(26 * 3600 + 180)));
    assert_eq!((spec.mem_bytes, spec.cpus, spec.gpus, spec.restart), (Some(512 << 20), Some(4), 2, false));
    assert_eq!((spec.tasks().first, spec.tasks().count), (5, 1));
    let after: Vec<_> = spec.after.iter().map(|(how, job)| (*how, &**job)).collect();
    assert_eq!(after, [(DependencyKind::Done, "3"), (DependencyKind::Done, "4"), (DependencyKind::End, "5")]);
    assert_eq!(good("#!/bin/sh\n#SBATCH --time=90\n").time_secs, Some(5400), "minutes");
}

#[test]
fn kubernetes_job_is_parsed() {
    let spec = good(
        "apiVersion: batch/v1\nkind: Job\nmetadata:\n  name: pi\n  labels: {app: x}\nspec:\n  completions: 8\n  parallelism: 2\n\
         \x20 completionMode: Indexed\n  backoffLimit: 4\n  activeDeadlineSeconds: 60\n  template:\n    spec:\n      restartPolicy: Never\n\
         \x20     nodeSelector:\n        disk: ssd\n      containers:\n      - name: pi\n        image: perl:5.34\n\
         \x20       command: [\"perl\", \"-e\", \"print 1\"]\n        env:\n        - name: A\n          value: b\n\
         \x20       resources:\n          requests: {cpu: 1500m, memory: 64Mi}\n          limits: {nvidia.com/gpu: 1}\n",
    );
    assert_eq!((spec.name.as_deref(), spec.time_secs, spec.retries), (Some("pi"), None, 4));
    assert_eq!(spec.kubernetes.as_ref().and_then(|asked| asked.deadline_secs), Some(60), "of all tasks");
    assert_eq!((spec.tasks().count, spec.tasks().at_once), (8, 2));
    assert_eq!((spec.cores(), spec.mem_bytes, spec.gpus), (Some(2), None, 1));
    assert_eq!(
        (spec.on, spec.env),
        (vec!["disk=ssd".into(), "gpu=nvidia".into()], vec![("A".into(), "b".into())])
    );
    assert_eq!(spec.command, Some(vec!["perl".into(), "-e".into(), "print 1".into()]));
}

#[test]
fn image_without_command_uses_its_default() {
    let spec = good("image = \"/kos/mem/images/torch\"\nargs = [\"-V\"]\n");
    assert_eq!((spec.image.as_deref(), spec.command), (Some("/kos/mem/images/torch"), Some(Vec::new())));
    let spec = good("#!/bin/sh\n#KOS --image=/kos/mem/torch.tar\n");
    assert_eq!((spec.image.as_deref(), spec.command), (Some("/kos/mem/torch.tar"), None));
    for other in ["kernel = \"x\"", "command = [\"/x.wasm\"]", "command = \"x\"\nsandbox = \"light\""] {
        let why = parse(format!("image = \"/x\"\n{other}\n").as_bytes()).expect_err(other).to_string();
        assert!(why.contains("`image` needs a native program"), "{why}");
    }
}

#[test]
fn kernel_job_is_parsed() {
    let spec = good(
        "kernel = \"vector_add\"\nthreads = 1000\nargs = [\"/kos/mem/a\", 1000, -1.5]\ndevice = \"cpu\"\ncpus = 2\n",
    );
    let kernel = spec.kernel.clone().expect("a kernel");
    assert_eq!((kernel.grid, kernel.block, kernel.device), (Some([4, 1, 1]), [256, 1, 1], Device::Cpu));
    let words = ["kos-kernel", "vector_add", "4,1,1", "256,1,1", "/kos/mem/a", "1000", "-1.5"];
    assert_eq!(kernel_argv("kos-kernel", &spec).expect("words"), words);
    let spec = good("{\"kernel\": \"matmul\", \"threads\": [100, 33], \"block\": [16, 16]}");
    assert_eq!(spec.kernel.expect("a kernel").grid, Some([7, 3, 1]));
    let spec = good("kernel = \"scale\"\nthreads = 1000000\nparts = 4\n");
    assert_eq!(spec.tasks().count, 4);
    let kernel = spec.kernel.expect("a kernel");
    assert_eq!(kernel.workload(Device::Cpu), "scale with 2^17 threads on Cpu");
    let spec = good("kernel = \"scale\"\nthreads = 9\nparts = 3\ndevice = \"gpu\"\n");
    assert_eq!((spec.tasks().count, spec.gpus), (3, 1), "each part has a GPU");
    // With `device = "auto"`, the faster device is chosen if both times are known. A task without a GPU
    // always uses the CPU.
    let times =
        |cpu_ms, gpu_ms| move |workload: &str| if workload.ends_with("Cpu") { cpu_ms } else { gpu_ms };
    let chosen = [(None, None), (Some(5), None), (Some(5), Some(9)), (Some(9), Some(5))]
        .map(|(cpu_ms, gpu_ms)| [0, 1].map(|gpus| kernel.choose(gpus, times(cpu_ms, gpu_ms))));
    let (cpu, gpu) = (Device::Cpu, Device::Gpu);
    assert_eq!(chosen, [[cpu, gpu], [cpu, gpu], [cpu, cpu], [cpu, gpu]]);
    let spec = good("kernel: sort_f32\nargs: [/kos/mem/x]\n");
    assert_eq!(kernel_argv("x", &spec).expect("words")[1..], ["sort_f32", "-", "256,1,1", "/kos/mem/x"]);
    assert_eq!(kernel_argv("x", &good("command = \"x\"")), None);
    let gpus = |text: &str| good(&format!("kernel = \"x\"\n{text}")).gpus;
    let asked = [gpus("device = \"gpu\""), gpus("device = \"gpu\"\ngpus = 2"), gpus("device = \"auto\"")];
    assert_eq!(asked, [1, 2, 0], "one that runs on a GPU has one");
}

#[test]
fn output_and_error_patterns_are_validated() {
    let spec = good("command = [\"x\"]\noutput = \"%a.out\"\nerror = \"e\"\n");
    assert_eq!(
        (spec.output.as_deref(), spec.error.as_deref(), spec.slurm),
        (Some("%a.out"), Some("e"), None)
    );
    for text in ["command = [\"x\"]\noutput = \"%q\"\n", "kernel = \"x\"\noutput = \"o\"\n"] {
        assert!(parse(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn programs_in_wasm() {
    let spec = good("command = [\"/kos/mem/count.wasm\", \"x\"]\nfuel = 5000000000\n");
    assert_eq!((spec.is_wasm, spec.fuel), (true, Some(5_000_000_000)));
    assert!(!good("command = [\"wc\", \"count.wasm\"]").is_wasm);
    assert_eq!(parse(b"\0asm\x01\0\0\0\xff"), Ok(Spec { is_wasm: true, ..Spec::default() }));
    assert_eq!(good("kernel = \"x\"\nfuel = 1\n").fuel, Some(1));
    for text in ["#!/bin/sh\n#KOS --fuel=9\n", "actor = \"/kos/mem/x\"\ncommand = [\"/x.wasm\"]\n"] {
        assert!(parse(text.as_bytes()).expect_err(text).to_string().contains("WebAssembly"), "{text}");
    }
}

#[test]
fn executable_is_restricted_to_its_architecture() {
    let executable = |kind: u8, machine: u8, entry: u8| {
        let mut file = b"\x7fELF\x02\x01\x01".to_vec();
        file.resize(64, 0);
        (file[16], file[18], file[24]) = (kind, machine, entry);
        file
    };
    for (machine, arch) in [(62, "arch=x86_64"), (183, "arch=aarch64")] {
        for kind in [2, 3] {
            let file = executable(kind, machine, 64);
            assert_eq!(parse(&file), Ok(Spec { on: vec![arch.to_owned()], ..Spec::default() }));
            assert_eq!(normalize(&file).as_deref(), Ok(&*file));
        }
    }
    let mut of_32_bits = executable(2, 62, 64);
    of_32_bits[4] = 1;
    for (file, word) in [
        (executable(2, 3, 64), "unsupported platform"),
        (of_32_bits, "unsupported platform"),
        (b"\x7fELF".to_vec(), "unsupported platform"),
        (executable(1, 62, 0), "object file"),
        (executable(3, 62, 0), "a library"),
    ] {
        assert!(parse(&file).expect_err(word).to_string().contains(word));
    }
}

#[test]
fn encodings_and_line_endings_are_normalized() {
    let texts = [
        "#!/bin/sh\n#KOS --name=ü\necho\n",
        "name = \"ü\"\ncommand = [\"x\"]\n",
        "name: ü\ncommand: [x]\n",
        "{\n\"name\": \"ü\", \"command\": [\"x\"]}\n",
    ];
    for text in texts {
        let saved = text.replace('\n', "\r\n");
        let utf16 = saved.encode_utf16().flat_map(u16::to_le_bytes);
        let utf16: Vec<u8> = [0xff, 0xfe].into_iter().chain(utf16).collect();
        for bytes in [format!("\u{feff}{saved}").into_bytes(), utf16] {
            assert_eq!(parse(&bytes), parse(text.as_bytes()), "{text}");
            assert_eq!(normalize(&bytes).as_deref(), Ok(text.as_bytes()));
        }
        assert_eq!(good(text).name.as_deref(), Some("ü"));
    }
    assert_eq!(normalize(b"\0asm\r\n\r\n").as_deref(), Ok(&b"\0asm\r\n\r\n"[..]));
}

#[test]
fn json_surrogate_pairs_are_decoded() {
    let spec = good(r#"{"command": ["caf\u00e9 \ud83d\ude80 \\ud83d\\ude80 \\\ud83d\ude80"]}"#);
    assert_eq!(spec.command, Some(vec!["café 🚀 \\ud83d\\ude80 \\🚀".to_owned()]));
    assert!(parse(br#"{"command": ["\ud83d"]}"#).is_err());
}

#[test]
fn control_characters_and_loose_yaml_stay_accepted() {
    for (text, word) in [
        ("{\"command\": [\"a\u{7f}\u{9b}\"]}", "a\u{7f}\u{9b}"),
        ("command:\n  - a\u{1b}b\n", "a\u{1b}b"),
        ("command:\n- \"a\nb\"\n", "a b"),
    ] {
        assert_eq!(good(text).command, Some(vec![word.to_owned()]));
    }
}

#[test]
fn refusals_name_the_line_and_the_key() {
    for (text, line, word) in [
        ("#!/bin/sh\n#KOS --colour=3\n", 2, "colour"),
        ("#!/bin/sh\n\n#KOS time=3\n", 3, "time=3"),
        ("#!/bin/sh\n#KOS --time=+3\n", 2, "time"),
        ("#!/bin/sh\n#KOS --time=0\n", 2, "time"),
        ("#!/bin/sh\n#KOS --time=1:xx\n", 2, "time"),
        ("#!/bin/sh\n#KOS --mem=99999999999T\n", 2, "mem"),
        ("#!/bin/sh\n#KOS --restart=maybe\n", 2, "yes or no"),
        ("#!/bin/sh\n#KOS --env=PATH=/x\n", 2, "PATH"),
        ("#!/bin/sh\n#KOS --name=\"a\n", 2, "quote"),
        ("#!/bin/sh\n#KOS --cpus=0\n", 2, "from 1"),
        ("#!/bin/sh\n#KOS --fuel=much\n", 2, "instructions"),
        ("#!/bin/sh\n#KOS --checkpoint=10m\n", 2, "USR1:10m"),
        ("#!/bin/sh\n#KOS --checkpoint=KILL:10m\n", 2, "signal KILL"),
        ("#!/bin/sh\n#KOS --priority=11\n", 2, "to 10"),
        ("#!/bin/sh\n#KOS --array=3-1\n", 2, "array"),
        ("#!/bin/sh\n#KOS --array=0-99999999\n", 2, "tasks"),
        ("#!/bin/sh\n#KOS --array=0-4294967295\n", 2, "tasks"),
        ("#!/bin/sh\n#KOS --batch=0 --array=9\n", 2, "from 1"),
        ("#!/bin/sh\n#KOS --batch=5\n#KOS --cpus=1\n", 2, "batch"),
        ("command = \"x\"\nbatch = 5\n", 2, "batch"),
        ("kernel = \"x\"\nparts = 9\nbatch = 5\n", 3, "batch"),
        ("#!/bin/sh\n#KOS --after=1,,2\n", 2, "empty"),
        ("#!/bin/sh\n#SBATCH --constraint=x|y\n", 2, "constraint"),
        ("#!/bin/sh\n#SBATCH -o x%y.out\n", 2, "%j"),
        ("#!/bin/sh\n#SBATCH --time=1:2:3:4\n", 2, "90:00"),
        ("#!/bin/sh\n#SBATCH --mem=2gig\n", 2, "16gb"),
        ("#!/bin/sh\n#SBATCH --gres=fpga:1\n", 2, "gres=gpu:1"),
        ("#!/bin/sh\n#SBATCH --array=1,99999999-99999999999\n", 2, "array"),
        ("#!/bin/sh\n#SBATCH --array=1-99999,1-99999\n", 2, "tasks"),
        ("#!/bin/sh\n#KOS --batch=2\n#SBATCH --array=1,5\n", 2, "single range"),
        ("#!/bin/sh\n#SBATCH --dependency=aftercorr:1\n", 2, "afterok"),
        ("#!sh\n", 1, "interpreter"),
        ("#!/bin/sh\r", 1, "carriage"),
        ("#!/bin/sh\r\n#KOS --colour=3\r\n", 2, "colour"),
        ("", 1, "command"),
        ("name = \"x\"\n", 1, "command"),
        ("command = [\"x\"]\n\ncolour = 3\n", 3, "colour"),
        ("command = [\"x\"]\nimage = \"torch\"\n", 2, "absolute path"),
        ("command = [\"x\"]\ntime = \"1y\"\n", 2, "time"),
        ("command = []\n", 1, "program"),
        ("command = [[1]]\n", 1, "string"),
        ("command = \"x\"\n[env]\nKOS_X = \"1\"\n", 3, "KOS_X"),
        ("command = \"x\"\ncommand = \"y\"\n", 2, "duplicate"),
        ("kernel = \"x\"\ncommand = \"y\"\n", 2, "not both"),
        ("kernel = \"x\"\ngrid = 1\nthreads = 1\n", 3, "not both"),
        ("kernel = \"x\"\nblock = [32, 33]\n", 2, "1024"),
        ("kernel = \"x\"\ngrid = [1, 2, 3, 4]\n", 2, "three"),
        ("kernel = \"x\"\ndevice = \"tpu\"\n", 2, "cpu or gpu"),
        ("kernel = \"../x\"\n", 1, "kernels"),
        ("kernel = \"x\"\narray = 3\n", 2, "parts"),
        ("kernel = \"x\"\nparts = 0\n", 2, "from 1"),
        ("command = \"x\"\ngrid = 1\n", 2, "kernel ="),
        ("#!/bin/sh\n#KOS --kernel=x\n", 2, "script"),
        ("echo hello\n", 1, "TOML"),
        ("command = \"a\\u0000\"\n", 1, "NUL"),
        ("command: x\ntime: [1]\n", 2, "string"),
        ("command: x\ncommand: y\n", 2, "duplicate"),
        ("command: !a x\n", 1, "tags"),
        ("command: &a [*a]\n", 1, "alias"),
        ("kernel = \"x\"\nblock = [2147483648, 2147483648, 4]\n", 2, "1024"),
        ("command: x\n---\ncommand: y\n", 3, "second YAML document"),
        ("{\"command\": \"x\",\n \"colour\": 3}", 2, "colour"),
        ("apiVersion: v1\nkind: Pod\n", 1, "batch/v1"),
        ("apiVersion: batch/v1\nkind: Job\nspec:\n  suspend: true\n", 4, "spec.suspend"),
    ] {
        let why = parse(text.as_bytes()).expect_err(text).to_string();
        assert!(why.starts_with(&format!("line {line}: ")) && why.contains(word), "{text:?}: {why}");
    }
    assert!(parse(b"\x7fELF\xff").is_err());
    let large = parse(&vec![b'#'; limits::JOB_SPEC_BYTES_MAX + 1]).expect_err("too large").to_string();
    assert!(large.contains("command = ["), "{large}");
    let deep = String::from("a: ") + &"[".repeat(100_000);
    assert!(parse(deep.as_bytes()).is_err(), "and no stack is lost");
}

#[test]
fn yaml_aliases_are_expanded_within_limits() {
    assert_eq!(
        good("name: &n x\ncommand: &c [echo, *n]\nargs: *c\nenv: {A: own, <<: [{A: a, B: b}, {B: c}]}\n"),
        good("name: x\ncommand: [echo, x]\nargs: [echo, x]\nenv: {A: own, B: b}\n")
    );
    for copies in [1, 9] {
        let level =
            |n: usize| alloc::format!("a{n}: &a{n} [{}]\n", alloc::format!("*a{}, ", n - 1).repeat(copies));
        let text = (1..40).fold(String::from("a0: &a0 x\n"), |text, n| text + &level(n));
        assert!(parse(text.as_bytes()).is_err_and(|e| e.step().contains("the aliases expand")));
    }
}

#[test]
fn gpus_are_whole_or_a_fraction_of_one() {
    let milli = |gpus: &str| {
        parse(format!("command = 'x'\ngpus = {gpus}\n").as_bytes()).ok().map(|spec| spec.gpu_milli())
    };
    assert_eq!(
        ["0.25", "0.001", "'.5'", "2.0", "3", "0.0"].map(milli),
        [250, 1, 500, 2000, 3000, 0].map(Some)
    );
    assert_eq!(["1.5", "0.0001", "-0.5", "'0.'", "'0.+5'", "nan"].map(milli), [None; 6]);
    assert_eq!(good("command: x\ngpus: 0.5\n").gpu_share_milli, Some(500));
}

#[test]
fn per_node_groups_ranks_and_multiplies_their_needs() {
    let spec = good("command = 'x'\nranks = 16\nper_node = 8\ngpus = 1\nmem = '1G'\n");
    assert_eq!(
        (spec.tasks().count, spec.cores(), spec.gpu_milli(), spec.mem_bytes),
        (2, Some(8), 8000, Some(8 << 30))
    );
    for (options, why) in [
        ("", "add ranks"),
        ("--ranks=4", "multiple"),
        ("--ranks=3 --gpus=0.5", "whole number"),
        ("--ranks=3\n#SBATCH -n 2", "srun"),
    ] {
        let error = parse(format!("#!/bin/sh\n#KOS --per_node=3 {options}\n").as_bytes()).expect_err(options);
        assert!(error.step().contains(why), "{error}");
    }
}

#[test]
fn conflicts_are_reported_together_with_their_lines() {
    let text =
        "#!/bin/sh\n#KOS --gpus=0.5\n#SBATCH --gres=gpu:2 -a 1-2\n#KOS --fuel=9 --gang=yes\n#SBATCH -N2\n";
    let error = parse(text.as_bytes()).expect_err("conflicts");
    let begins: Vec<_> = error.step().lines().map(|line| &line[..14]).collect();
    assert_eq!(begins, ["line 2: set ei", "line 4: `fuel`", "line 5: an arr"]);
}

#[test]
fn control_characters_reach_neither_names_nor_errors() {
    for key in ["name", "on", "apart", "after", "mem", "sandbox"] {
        let error = parse(format!("command = 'true'\n{key} = \"a\\n\\u001b[2J\"").as_bytes()).expect_err(key);
        assert!(!error.step().contains(char::is_control), "{error}");
    }
}

#[test]
fn a_fetcher_has_fixed_settings() {
    let spec = good("upstream = '/mem/a'\narray = 64");
    assert_eq!((spec.upstream.as_deref(), spec.tasks().count), (Some("/mem/a"), 64));
    assert_eq!((spec.network, spec.mem_bytes), (true, Some(1 << 30)));
    for text in [
        "upstream = 'mem/a'",
        "upstream = '/mem/../..'",
        "upstream = '/mem/a'\narray = 65",
        "upstream = '/mem/a'\ncommand = 'true'",
        "#!/bin/sh\n#KOS --upstream=/mem/a",
    ] {
        assert!(parse(text.as_bytes()).is_err(), "{text}");
    }
}
