//! Tests of jobs that use a container image as their root filesystem.

use kos_tests::Daemon;

use super::{JobsDir, sh, sh_as};

/// A script that builds a minimal image with a shell, both unpacked in `root/` and as `app.tar` in `docker
/// save` format.
const IMAGE: &str = r#"set -e; mkdir -p root/bin root/data; cp /bin/sh /bin/cat /bin/ls root/bin
for lib in $(ldd /bin/sh /bin/cat /bin/ls | grep -o '/[^ :]*' | sort -u); do
    mkdir -p "root$(dirname "$lib")"; cp -L "$lib" "root$lib"
done
echo inside > root/data/where; mkdir saved; tar -C root -cf saved/layer.tar .; gzip saved/layer.tar
cat > saved/config.json <<'JSON'
{"config": {"Env": ["GREETING=hello"], "Entrypoint": ["/bin/sh", "-c"], "Cmd": ["echo $GREETING; cat where; ls /kos"], "WorkingDir": "/data"}}
JSON
echo '[{"Config": "config.json", "RepoTags": ["acme/app:1"], "Layers": ["blobs/layer"]}]' > saved/manifest.json
mkdir saved/blobs; mv saved/layer.tar.gz saved/blobs/layer; tar -C saved -cf app.tar ."#;

/// Stores an image with a few of the machine's programs under each of these names.
pub(crate) fn store_image(daemon: &Daemon, names: &[&str]) {
    let programs = ["cat", "date", "echo", "head", "sleep", "tail", "wc"].map(|name| format!("/bin/{name}"));
    let build =
        IMAGE.split("echo inside").next().expect("a script").replace("/bin/cat /bin/ls", &programs.join(" "));
    let script =
        format!("{build} mkdir images; for name in {}; do cp -r root images/$name; done", names.join(" "));
    let stored = sh(&script, &daemon.mem());
    assert!(stored.status.success(), "{stored:?}");
}

#[test]
fn an_image_is_the_root_of_a_jobs_files() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let source = tempfile::tempdir().expect("temporary directory");
    let made = sh(IMAGE, source.path());
    assert!(made.status.success(), "{made:?}");
    let (submitted, mem) = (jobs.dir.display(), daemon.mem());
    let kubernetes = "apiVersion: batch/v1\nkind: Job\nspec:\n  template:\n    spec:\n      restartPolicy: Never\n      \
                      containers:\n      - name: c\n        image: acme/app:1\n";
    std::fs::write(source.path().join("app"), kubernetes).expect("write");
    let refused = sh(&format!("cp app {submitted}"), source.path());
    assert!(!refused.status.success(), "{refused:?}");
    let why = jobs.why_rejected("app");
    assert!(why.contains("docker save acme/app:1 -o /kos/mem/images/acme/app:1"), "{why}");

    let copied = sh(
        &format!(
            "mkdir -p {0}/images/acme && cp app.tar {0}/images/acme/app:1 && cp -r root {0}/images/plain",
            mem.display()
        ),
        source.path(),
    );
    assert!(copied.status.success(), "{copied:?}");
    std::fs::set_permissions(source.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("chmod");
    let accepted = sh_as(4321, &format!("cp app {submitted}"), source.path());
    assert!(accepted.status.success(), "{accepted:?}");
    assert_eq!(jobs.wait("app"), "0\n", "{}", jobs.read("app", "status"));
    let output = jobs.read("app", "stdout");
    assert!(output.starts_with("hello\ninside\n") && output.contains("jobs\n"), "{output}");

    let script = "#!/bin/sh\n#KOS --image=/kos/mem/images/plain --array=3\ncat /data/where >> \"$KOS_RESULT/said\"\nls /etc/passwd\n";
    std::fs::write(source.path().join("script"), script).expect("write");
    assert!(sh_as(4321, &format!("cp script {submitted}"), source.path()).status.success());
    assert_eq!(
        jobs.wait("script"),
        "2\n",
        "the machine's files are not there: {}",
        jobs.read("script", "status")
    );
    assert_eq!(jobs.read("script", "result/said"), "inside\n".repeat(3));
    std::fs::write(source.path().join("none"), "image = \"/kos/mem/none\"\n").expect("write");
    assert!(sh_as(4321, &format!("cp none {submitted}"), source.path()).status.success());
    assert_eq!(jobs.wait("none"), "126\n");
    assert!(
        jobs.read("none", "stderr").contains("/mem/none: No such file"),
        "{}",
        jobs.read("none", "stderr")
    );
    daemon.stop();
}

#[test]
fn image_jobs_get_steps_volumes_and_pod_fields() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let build =
        IMAGE.replace("/bin/cat /bin/ls", "/bin/cat /bin/bash") + "; mkdir images; mv root images/app";
    assert!(sh(&build, &daemon.mem()).status.success());
    let submit = |uid, text: &str| {
        sh_as(uid, &format!("cat > job <<'JOB'\n{text}\nJOB\n"), &jobs.dir).status.success()
    };
    let output = || {
        assert_eq!(jobs.wait("job"), "0\n", "{}{}", jobs.read("job", "why"), jobs.read("job", "stderr"));
        jobs.read("job", "stdout")
    };
    assert!(submit(
        4321,
        "#!/bin/sh\n#SBATCH -n1\n#KOS --image=/kos/mem/images/app\nsrun -l cat /data/where"
    ));
    assert_eq!(output(), "0: inside\n");
    let manifest = "apiVersion: batch/v1
kind: Job
metadata: {name: train, namespace: lab}
spec:
  backoffLimit: 0
  template:
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 4321}
      volumes: [{name: a, emptyDir: {}}, {name: b, emptyDir: {medium: Memory, sizeLimit: 4Ki}}]
      containers:
      - image: app
        workingDir: /data/new
        volumeMounts: [{name: a, mountPath: /data/new}, {name: b, mountPath: /dev/shm}]
        env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: SPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        command: [sh, -c, 'echo $POD $SPACE > f; cat f ../where; cat /bin/sh > /dev/shm/f || echo full']";
    assert!(!submit(0, manifest) && jobs.why_rejected("job").contains("runAsUser, runAsNonRoot"));
    assert!(submit(4321, manifest));
    assert_eq!(output(), "train-0 lab\ninside\nfull\n");
    daemon.stop();
}

#[test]
fn empty_dir_works_without_an_image() {
    let mut daemon = Daemon::start();
    let manifest = "apiVersion: batch/v1
kind: Job
spec:
  backoffLimit: 0
  template:
    spec:
      volumes: [{name: a, emptyDir: {sizeLimit: 100Mi}}]
      containers:
      - volumeMounts: [{name: a, mountPath: /kosfs-test-volume}]
        command: [sh, -c, 'cd /kosfs-test-volume && echo written > f && cat f']";
    assert_eq!(crate::steps::batch(&JobsDir::of(&daemon), manifest), "written\n");
    assert!(!std::path::Path::new("/kosfs-test-volume").exists());
    daemon.stop();
}
