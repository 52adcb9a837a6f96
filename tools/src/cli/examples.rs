//! Content for the help: how `kos --help` groups the commands, and the examples for each command.

/// Headings and their commands, in the order of the help.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Start and stop", &["up", "down", "status", "doctor", "bench", "top", "sync"]),
    (
        "Manage a cluster",
        &["init", "join", "token", "drain", "undrain", "forget", "disk", "key", "upgrade", "audit"],
    ),
    ("Manage files", &["info", "set", "seal", "unseal", "warm", "near", "dedup", "du", "quota"]),
    ("Use buckets and model hubs", &["upstream", "fetch", "release", "export"]),
    ("Back up and recover", &["check", "snap", "history", "restore", "recover", "rescue"]),
    (
        "Run jobs",
        &[
            "submit", "shell", "ssh", "ps", "logs", "path", "wait", "cancel", "suspend", "resume", "move",
            "rm", "usage", "kernels", "sched",
        ],
    ),
    ("Web console and integrations", &["login", "logout", "serve", "slurm", "csi"]),
];

/// A shell command line, and the comment that the help prints above it.
pub(super) struct Example {
    pub(super) comment: &'static str,
    pub(super) line: &'static str,
}

/// Returns the examples for a command, such as `snap send`. For a parent command, such as `snap`, returns the
/// examples for all of its subcommands.
pub(super) fn of(command: &str) -> impl Iterator<Item = Example> {
    let belongs = move |name: &str| name == command || name.split(' ').next() == Some(command);
    EXAMPLES
        .iter()
        .filter(move |(name, ..)| belongs(name))
        .map(|&(_, comment, line)| Example { comment, line })
}

/// All examples. Each has the name of the `kos` subcommand, a description, and the shell command line to
/// show.
#[rustfmt::skip]
pub(super) const EXAMPLES: &[(&str, &str, &str)] = &[
    ("up", "Start kosfs and mount it at /kos", "sudo kos up"),
    ("up", "Use two disks and 16 GiB of RAM", "sudo kos up --state /disk1/kosfs --state /disk2/kosfs --tier-ram 16G"),
    ("up", "Run a private instance without root", "kos up --state ~/kosfs --mount ~/kos"),
    ("down", "Stop kosfs and keep the data", "sudo kos down"),
    ("status", "Check the health of the cluster", "kos status"),
    ("status", "Read one field in a script", "kos status --json | jq -r .health"),
    ("doctor", "Check all machines", "kos doctor"),
    ("bench", "Measure all machines", "sudo kos bench"),
    ("bench", "Save a report to send with a question about speed", "sudo kos bench --json > bench.json"),
    ("top", "Watch nodes and jobs", "kos top"),
    ("sync", "Make all completed writes durable", "kos sync"),
    ("check", "Check the whole filesystem", "sudo kos check"),
    ("check", "Read all data of a directory, and repair any damage", "sudo kos check --deep --repair /kos/mem/models"),
    ("init", "Start a cluster that two more machines can join", "sudo kos init --joins 2"),
    ("init", "Let a guest machine mount one directory", "sudo kos init --share /kos/mem/team"),
    ("join", "Join as a storage node, with the token that `kos init` printed", "sudo kos join 10.0.0.1:7660 TOKEN"),
    ("join", "Join as a client that only mounts", "sudo kos join --only-mount 10.0.0.1:7660 TOKEN"),
    ("drain", "Empty a node before you remove its machine", "sudo kos drain node-3"),
    ("undrain", "Return a node to service", "sudo kos undrain node-3"),
    ("token", "List the tokens that are still valid", "sudo kos token"),
    ("token", "Withdraw a token that has become known to others", "sudo kos token --withdraw 3fa85c01"),
    ("forget", "Remove a machine that will not return", "sudo kos forget node-3"),
    ("disk", "List the disks", "sudo kos disk"),
    ("disk", "Add a disk", "sudo kos disk add /disk3/kosfs"),
    ("disk", "Move all data off a disk", "sudo kos disk drain /disk2/kosfs"),
    ("key", "Add the key that a program prints", "sudo kos key rotate --to /usr/local/sbin/new-key"),
    ("key", "After changing key-command, remove the old key", "sudo kos key rotate --finish"),
    ("key", "Encrypt the first data directory of a stopped node", "sudo kos key encrypt"),
    ("upgrade", "After installing the new version, run this on each machine", "sudo kos upgrade"),
    ("upgrade", "Then finalize the upgrade on any one machine", "sudo kos upgrade --finish"),
    ("info", "Show how a file is stored", "kos info /kos/mem/models/llama/model.safetensors"),
    ("set", "Keep a directory in RAM, without compression", "kos set /kos/mem/tmp durability=memory compress=none"),
    ("set", "Inherit the durability from the parent directory again", "kos set /kos/mem/tmp durability="),
    ("warm", "Cache a sealed model on this machine", "kos warm /kos/mem/models/llama"),
    ("warm", "Cache the model on all storage nodes", "kos warm --all /kos/mem/models/llama"),
    ("dedup", "Store identical model files only once", "kos dedup /kos/mem/models"),
    ("du", "Compare two directories", "kos du /kos/mem/models /kos/mem/datasets"),
    ("audit", "List the recent actions of a user", "sudo kos audit --user ann --since 12h"),
    ("quota", "List usage and limits", "kos quota"),
    ("quota", "Limit a directory", "sudo kos quota /kos/mem/team --bytes 500G --inodes 1000000"),
    ("quota", "Limit every user", "sudo kos quota --default --bytes 1T"),
    ("quota", "Remove the quota of a user", "sudo kos quota --user ann --remove"),
    ("seal", "Seal all files of a model", "kos seal -r /kos/mem/models/llama"),
    ("unseal", "Allow changes to one file", "kos unseal /kos/mem/models/llama/config.json"),
    ("near", "Cache a file on this machine", "kos near /kos/mem/models/llama/model.safetensors"),
    ("near", "Show which nodes cache a file", "kos near --list /kos/mem/models/llama/model.safetensors"),
    ("upstream", "Show a model from the Hugging Face Hub", "kos upstream /kos/mem/qwen hf://Qwen/Qwen3-8B"),
    ("upstream", "Show part of a bucket, and look for changes every 10 minutes", "kos upstream /kos/mem/data s3://bucket/set --endpoint https://s3.example.org --every 10m"),
    ("upstream", "Look for changes now", "kos upstream --refresh /kos/mem/data"),
    ("upstream", "List the upstream and export directories", "kos upstream"),
    ("fetch", "Download a training set before it is needed", "kos fetch /kos/mem/data/train"),
    ("release", "Free the space that a model uses", "kos release /kos/mem/qwen"),
    ("export", "Upload checkpoints as they are written", "kos export /kos/mem/run s3://bucket/run"),
    ("export", "Wait until all files are uploaded", "kos export --wait /kos/mem/run"),
    ("snap create", "Take a snapshot of /kos/mem", "sudo kos snap create monday"),
    ("snap list", "List the snapshots, newest first", "kos snap list"),
    ("snap rm", "Delete a snapshot", "sudo kos snap rm monday"),
    ("snap send", "Copy a snapshot to another cluster", "sudo kos snap send monday | ssh backup kos snap receive /kos/mem/copy"),
    ("snap send", "Save the changes between two snapshots to a file", "sudo kos snap send tuesday --since monday > tuesday.stream"),
    ("snap send", "Store a snapshot in a bucket", "sudo -E kos snap send monday --to s3://backups/monday"),
    ("snap receive", "Apply a saved stream", "sudo kos snap receive /kos/mem/copy < tuesday.stream"),
    ("snap receive", "Apply a stream from a bucket", "sudo -E kos snap receive /kos/mem/copy --from s3://backups/monday"),
    ("snap mirror", "Update a copy at another site every minute", "sudo kos snap mirror west /kos/mem/copy --every 1m -- ssh root@west"),
    ("snap promote", "Use the copy after the first site is lost", "sudo kos snap promote /kos/mem/copy"),
    ("history", "List the versions of a file", "kos history /kos/mem/project/train.py"),
    ("restore", "Restore a deleted file from the newest snapshot that contains it", "kos restore /kos/mem/notes.txt"),
    ("restore", "Restore a directory from the snapshot `monday`", "kos restore /kos/mem/project --from monday"),
    ("restore", "Restore an old version under another name", "kos restore /kos/mem/notes.txt --from monday --to /kos/mem/notes.old"),
    ("recover", "Take over after the other machine of a two-machine cluster is destroyed", "sudo kos recover"),
    ("rescue", "Copy all files from the disks of two machines", "sudo kos rescue /mnt/a/kosfs /mnt/b/kosfs --to /mnt/files"),
    ("submit", "Submit a script", "kos submit train.sh"),
    ("submit", "Run a command in the current directory, which must be on kosfs", "kos submit --here -- python3 train.py"),
    ("submit", "Run a command on four cores and wait for it", "kos submit --wait --cpus 4 --mem 8G -- python3 /kos/mem/prepare.py"),
    ("submit", "Train on eight GPUs, four on each machine, with up to three retries", "kos submit --ranks 8 --per-node 4 --gpus 1 --retries 3 -- python3 /kos/mem/train.py"),
    ("ps", "List queued and running jobs", "kos ps"),
    ("ps", "List the failed jobs of one user", "kos ps --is failed,lost --user ann"),
    ("logs", "Follow the output of job 12", "kos logs -f 12"),
    ("logs", "Print the last 20 lines of stderr of the job named `train`", "kos logs --err -n 20 train"),
    ("logs", "Follow stdout and stderr of all ranks, labelled by rank", "kos logs -f --merge --label 12"),
    ("shell", "Open a shell with one GPU", "kos shell --gpus=1"),
("shell", "Look into a running job", "kos shell --job 12"),
("ssh", "Log in to the job ssh-dev, and start it with one GPU if necessary", "kos ssh dev --gpus=1"),
("move", "Restart a job from its checkpoint on another machine", "kos move 12"),
("path", "Print the directory of your job named `web`", "kos path web"),
("wait", "Wait for two jobs", "kos wait 12 13"),
    ("cancel", "Cancel job 12", "kos cancel 12"),
    ("cancel", "Cancel all of your jobs", "kos cancel --all"),
    ("suspend", "Pause job 12", "kos suspend 12"),
    ("resume", "Resume job 12", "kos resume 12"),
    ("rm", "Delete all of your finished jobs", "kos rm --all"),
    ("usage", "Show the usage of all users", "kos usage"),
    ("kernels", "List the kernels", "kos kernels"),
    ("sched compare", "Simulate two nodes with four cores each", "kos sched compare workload.csv --nodes 2 --cpus 4 --svg chart.svg"),
    ("login", "Print a link that logs your browser in", "kos login"),
    ("login", "Create an API token that expires in 30 days", "kos login --token ci --days 30"),
    ("logout", "Revoke the API token named `ci`", "kos logout --token ci"),
    ("serve", "Run a console on port 8080", "kos serve --web 127.0.0.1:8080"),
    ("slurm", "Install the commands for all machines; then add the directory to PATH", "kos slurm /kos/mem/bin"),
    ("csi", "Serve the kubelet on the default socket", "sudo kos csi"),
];
