"""Images that jobs name by their address in a registry."""

import base64
import json

from case import contains, equal
from cluster import MEMBERS, OTHER_USER, USER, wait_until
from directory import NAMES
from registry import PASSWORD, Relay
from scenario import Scenario, guide, test

VERSION = "cat /etc/os-release"
PROGRESS = r"downloading the image: [1-9]\d* MB"


class Image:
    """A new image in the registry, and one user's login for it."""

    def __init__(self, s: Scenario, uid: int = USER, name: str = "app") -> None:
        self.scenario, self.uid, self.name = s, uid, f"{s.name.replace('.', '/')}/{name}"
        self.relay = Relay()
        s.cleanup.callback(self.relay.close)
        self.digest = s.registry.push(f"{self.name}:1", "first")
        self.address = f"docker://{self.relay.address}/{self.name}"
        self.login = f"{s.directory}/{name}.json"
        self.cache = f"/kos/home/{uid}/.cache/kosfs-images/pulled"
        self.entry = f"{self.cache}/{self.digest.removeprefix('sha256:')}-*"
        self.log_in(PASSWORD)

    def log_in(self, password: str) -> None:
        secret = base64.b64encode(f"{NAMES[self.uid]}:{password}".encode()).decode()
        self.scenario.write(self.login, json.dumps({"auths": {self.relay.address: {"auth": secret}}}), self.uid)
        self.scenario.run(f"chmod 600 {self.login}", self.uid)

    def submit(self, script: str = VERSION, options: str = "", version: str = ":1") -> str:
        options += f" --image={self.address}{version} --env=REGISTRY_AUTH_FILE={self.login}"
        return self.scenario.submit(script, options, self.uid)

    def downloads(self) -> int:
        return round(sum(self.relay.reply_sizes) / self.scenario.registry.layer(self.digest).stat().st_size)

    def is_cached(self) -> bool:
        """Returns whether the cache holds any of the image's data."""
        find = f"[ ! -e {self.cache} ] || find {self.cache} -path '{self.entry}' -type f -size +0"
        return bool(self.scenario.run(find, self.uid))


def failure(s: Scenario, job: str) -> str:
    """Waits for a job that must be unable to start, and returns the reason."""
    equal(s.read(job, "wait"), "126")
    equal(s.read(job, "stdout"), "")
    return s.read(job, "stderr").lower()


@test()
def guide_works(s: Scenario) -> None:
    image = Image(s)
    login, submit = guide("guides/containers.md", "Run an image from a registry")
    (pyxis,) = guide("guides/containers.md", "Images in Slurm scripts")
    script = f"{login} --username ann --password {PASSWORD}\n{submit}\n{pyxis}"
    output = s.run(script.replace("registry.example.com", image.relay.address).replace("team/app", image.name))
    equal(output.split().count("first"), 2)


@test()
def three_machines_cause_one_download(s: Scenario) -> None:
    image = Image(s)
    image.relay.flowing.clear()
    jobs = [image.submit(options=f"--on=host=machine{machine}") for machine in MEMBERS]
    wait_until("all jobs have started", lambda: all(s.status(job)["started"] for job in jobs))
    wait_until("a job shows progress", lambda: any("downloading the image" in s.read(job, "why") for job in jobs))
    image.relay.flowing.set()
    equal([s.output(job) for job in jobs], ["first"] * len(MEMBERS))
    equal(s.output(image.submit(version=f"@{image.digest}")), "first")
    equal(image.downloads(), 1)


@test()
def retry_keeps_the_digest_of_a_changed_tag(s: Scenario) -> None:
    image = Image(s)
    script = f"{VERSION}; until [ -e {s.directory}/go ]; do sleep 0.1; done; ((KOS_ATTEMPT > 1))"
    job = image.submit(script, "--retries=1")
    s.await_text(job, "first")
    s.registry.push(f"{image.name}:1", "second")
    s.run("touch go")
    equal(s.output(job), "first\nfirst")
    contains(s.read(job, "image"), image.digest)
    equal(s.output(image.submit()), "second")


@test()
def failures_are_explained_and_leave_nothing(s: Scenario) -> None:
    image = Image(s)
    image.log_in("wrong")
    contains(failure(s, image.submit()), "unauthorized")
    image.log_in(PASSWORD)
    contains(failure(s, image.submit(version=":missing")), "manifest unknown")
    layer = s.registry.layer(image.digest)
    intact = layer.read_bytes()
    layer.write_bytes(intact[:-1000] + b"x" * 1000)
    contains(failure(s, image.submit()), "digest did not match")
    assert not image.is_cached()
    layer.write_bytes(intact)
    equal(s.output(image.submit()), "first")


@test(background=True)
def stalled_registry_holds_up_no_other_job(s: Scenario) -> None:
    image = Image(s, OTHER_USER)
    image.relay.flowing.clear()
    job = image.submit(options="--on=host=machine3")
    s.await_text(job, PROGRESS, "why")
    equal(s.output(Image(s, OTHER_USER, "other").submit(options="--on=host=machine3")), "first")
    equal(s.status(job)["state"], "running")
    contains(failure(s, job), "60 s")
    assert not image.is_cached()


@test()
def download_continues_after_its_job_is_cancelled(s: Scenario) -> None:
    image = Image(s)
    image.relay.flowing.clear()
    first = image.submit(options="--on=host=machine1")
    s.await_text(first, PROGRESS, "why")
    second = image.submit(options="--on=host=machine2")
    s.run(f"kos cancel {first}; ! kos wait {first}")
    image.relay.flowing.set()
    equal(s.output(second), "first")


@test()
def image_and_login_stay_private(s: Scenario) -> None:
    image = Image(s)
    equal(s.output(image.submit()), "first")
    by_digest = f"--image={image.address}@{image.digest}"
    contains(failure(s, s.submit(VERSION, by_digest, OTHER_USER)), "unauthorized")
    entry = s.run(f"ls -d {image.entry}/")
    for options in f"{by_digest} --env=REGISTRY_AUTH_FILE={image.login}", f"--image={entry}":
        contains(failure(s, s.submit(VERSION, options, OTHER_USER)), "permission denied")


@test()
def only_unused_images_are_evicted(s: Scenario) -> None:
    unused, busy, new = (Image(s, name=name) for name in ("unused", "busy", "new"))
    job = busy.submit(f"{VERSION}; until [ -e {s.directory}/go ]; do sleep 0.1; done; {VERSION}")
    s.output(unused.submit())
    s.await_text(job, "first")
    s.run(f"touch -d '8 days ago' {unused.entry}/jobs {busy.entry}/jobs")
    s.output(new.submit())
    equal([image.is_cached() for image in (unused, busy, new)], [False, True, True])
    s.run("touch go")
    equal(s.output(job), "first\nfirst")


@test()
def plain_name_is_pulled_only_with_a_default_registry(s: Scenario) -> None:
    image = Image(s)
    login = {"name": "REGISTRY_AUTH_FILE", "value": image.login}
    container = {"name": "app", "image": f"{image.name}:1", "command": VERSION.split(), "env": [login]}
    spec = {"backoffLimit": 0, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}
    s.write("job.json", json.dumps({"apiVersion": "batch/v1", "kind": "Job", "spec": spec}))
    refusal = s.fails("kos submit job.json")
    assert f"{image.name}:1" in refusal, refusal
    equal(image.relay.reply_sizes, [])
    s.set_policy(f'registry = "{image.relay.address}"')
    equal(s.output(s.track(s.run("kos submit job.json 2>/dev/null"))), "first")


@test()
def pyxis_options_select_image_mounts_and_directory(s: Scenario) -> None:
    image = Image(s)
    s.run("mkdir in out; echo input > in/file")
    login = f"export REGISTRY_AUTH_FILE={image.login}"
    options = (
        f"--container-image={image.relay.address}#{image.name}:1 --container-workdir=/out"
        f" --container-mounts={s.directory}/in:/in:ro,{s.directory}/out:/out"
    )
    s.run(f"{login}; srun {options} bash -c '{VERSION} /in/file > copy; ! echo changed > /in/file'")
    equal(s.run("cat out/copy in/file").split(), ["first", "input", "input"])
    s.run(f"{login}; sbatch -W -o {s.directory}/same {options} --wrap 'srun {options} {VERSION}'")
    equal(s.run("cat same"), "first")
    s.fails(f"sbatch -W -o different --wrap 'srun {options} {VERSION}'")
    contains(s.run("cat different"), "#SBATCH")
