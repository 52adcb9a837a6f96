#!/usr/bin/env python3
"""Causes the fault of every rule in examples/monitoring/alerts.yml, while a real Prometheus scrapes a cluster.

An alert counts as raised once Prometheus lists it as pending, because the rules wait up to an hour before they fire.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import lab
from admin_site import Failure, Site, wait_until
from machines import HERE, SCRIPT

RULES = HERE.parents[1] / "examples/monitoring/alerts.yml"
CONFIGURATION = {
    "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
    "rule_files": ["/tmp/alerts.yml"],
    "scrape_configs": [{"job_name": "kosfs", "static_configs": [{"targets": ["127.0.0.1:7670"]}]}],
}


@contextmanager
def prometheus(site: Site) -> Iterator[None]:
    """Runs Prometheus and the console on machine 1."""
    site.expect(1, "kos up --web 127.0.0.1:7670")
    (site.tree(1) / "tmp/prometheus.yml").write_text(json.dumps(CONFIGURATION))
    shutil.copy(RULES, site.tree(1) / "tmp")
    options = "--web.listen-address=127.0.0.1:9090 --config.file=/tmp/prometheus.yml --storage.tsdb.path=/tmp/series"
    command = ["bash", str(SCRIPT), "on", "1", shutil.which("prometheus") or "prometheus", *options.split()]
    with (site.directory / "prometheus.log").open("w") as log:
        server = subprocess.Popen(command, env=site.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        wait_until(
            lambda: '"value"' in site.on(1, "curl -s 127.0.0.1:9090/api/v1/query?query=kos_healthy").stdout,
            lambda: f"Prometheus has no values: {(site.directory / 'prometheus.log').read_text()}",
        )
        yield
    finally:
        server.kill()
        server.wait()


def raised(site: Site) -> set[str]:
    alerts = json.loads(site.expect(1, "curl -sS 127.0.0.1:9090/api/v1/alerts"))["data"]["alerts"]
    return {alert["labels"]["alertname"] for alert in alerts}


def lose_scratch_data(site: Site) -> None:
    """The read waits for the machine, and fails when its shards count as missing."""
    wait_until(lambda: not re.search("stripes|check", site.health()), site.health)
    site.expect(1, "cd /kos/mem; mkdir scratch; setfattr -n user.kos.durability -v scratch scratch")
    site.expect(1, "cd /kos/mem; head -c 16M /dev/urandom | tee file >scratch/file; kos sync")
    site.power_off(3)
    site.expect(1, "! dd if=/kos/mem/scratch/file of=/dev/null iflag=direct bs=1M")


def fill_disks(site: Site) -> None:
    for machine in (1, 2):
        site.occupy(machine, "/disk0", 64, "filler")


def faults(site: Site) -> list[tuple[set[str], Callable[[], object]]]:
    """Returns each fault with the alerts that it must raise. No fault is undone."""
    return [
        ({"KosfsJobsNeverRun"}, lambda: site.expect(1, "kos submit --cpus=4000 -- true")),
        ({"KosfsDiskFailed", "KosfsDegraded"}, lambda: site.kill_disk(2, "/disk2-2")),
        (
            {"KosfsNodeAway", "KosfsLastShards", "KosfsDataUnreadable", "KosfsReadsSlow"},
            lambda: lose_scratch_data(site),
        ),
        ({"KosfsNearlyFull"}, lambda: fill_disks(site)),
        ({"KosfsSilent"}, lambda: site.expect(1, "kos up --web off")),
    ]


def check(site: Site, alerts: set[str], cause: Callable[[], object]) -> None:
    wait_until(lambda: not alerts & raised(site), lambda: f"{alerts & raised(site)} is raised without its fault")
    cause()
    wait_until(lambda: alerts <= raised(site), lambda: f"{alerts - raised(site)} is not raised: {site.health()}")
    print(f"raised {', '.join(sorted(alerts))}", flush=True)


def main() -> None:
    with lab.build(lab.Shape(((3072,), (3072, 1024), (3072,)))) as site:
        tested = {alert for alerts, _ in faults(site) for alert in alerts}
        if tested != (shipped := set(re.findall(r"- alert: (\w+)", RULES.read_text()))):
            raise Failure(f"the rules and the faults differ in {tested ^ shipped}")
        with prometheus(site):
            for alerts, cause in faults(site):
                check(site, alerts, cause)


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED alerts: {failure}")
