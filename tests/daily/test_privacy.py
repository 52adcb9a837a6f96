"""One user puts a distinct word into each private place. No other user or anonymous visitor may find one."""

import secrets
import shutil
import socket
from pathlib import Path

from case import equal
from cluster import MEMBERS, OTHER_USER, ROOT, SWITCH, USER, wait_until
from imitations import Private
from proxy import Proxy
from scenario import Scenario, test
from servers import BUCKET
from test_images import Image

CONSOLE = "127.0.0.1:7671"
SEARCH = Path(__file__).with_name("canary_search.py")


def plant_files(s: Scenario, word: str) -> None:
    """Fills a closed directory with files, a cache, a quota and an export that fails."""
    s.run(f"""mkdir -m 700 closed; cd closed; mkdir {word}cache {word}quota {word}export
        echo {word}contents > {word}name; ln -s {word}target link; setfattr -n user.{word}key -v {word}value {word}name
        setfattr -n user.kos.cache -v bytes=1M {word}cache
        echo data > {word}export/{word}upload
        ! setfattr -n user.kos.export -v 's3://bucket/{word}invalid unknown={word}option' {word}export
        setfattr -n user.kos.export -v 's3://{word}bucket/run endpoint=http://{SWITCH}:1/{word}server' {word}export""")
    s.cleanup.callback(s.run, f"setfattr -x user.kos.export closed/{word}export")
    s.run(f"kos quota closed/{word}quota --bytes 1G", ROOT)
    wait_until("the export has failed", lambda: s.run(f"grep {word}export.*failed /kos/sys/upstreams || :"))


def plant_bucket(s: Scenario, word: str) -> None:
    """Attaches a private bucket to a directory with the default mode."""
    bucket = Private({f"{word}object": f"{word}download".encode()})
    bucket.accepted = "OWNER"
    server = Proxy(bucket)
    s.cleanup.callback(server.close)
    keys = f"AWS_ACCESS_KEY_ID=OWNER AWS_SECRET_ACCESS_KEY={word}secret"
    s.run(f"umask 022; mkdir bucket; {keys} kos upstream bucket s3://{BUCKET} --endpoint {server.url}")
    s.cleanup.callback(s.run, "kos upstream --remove bucket")
    equal(s.run("cat bucket/*"), f"{word}download")


def plant_jobs(s: Scenario, word: str, listener: socket.socket) -> str:
    """Runs jobs with the default modes, and returns the ID of one that keeps running.

    A callback waits for its answer meanwhile.
    """
    s.run(f"""umask 022; cd closed; mkdir {word}cwd; cd {word}cwd
        printf '#!/bin/sh\\n#KOS --callback=http://{SWITCH}:{listener.getsockname()[1]}/{word}callback\\n' > told
        echo 'unknown_{word}rejected = 1' > bad; ! kos submit bad
        printf '#!/bin/sh\\n#KOS --env=A={word}variable\\n# {word}script\\n' > private
        echo 'echo {word}output | tee /tmp/{word}temporary; echo {word}result > $KOS_RESULT/a' >> private
        echo 'echo {word}error >&2; echo {word}work > {word}file' >> private
        echo sleep 1000 >> private
        printf '#!/bin/sh\\n#KOS --readers=all --env=A={word}unshared\\n' > shared
        printf '#!/bin/sh\\n#KOS --name={word}title\\n' > hidden; chmod 600 hidden
        kos submit --wait shared hidden
        /kos/bin/sbatch --wait --export=ALL,TOKEN={word}exported --wrap 'echo $TOKEN'
        """)
    submit = f"umask 022; cd closed/{word}cwd; B={word}inherited kos submit"
    job = s.track(s.run(f"{submit} private"))
    s.await_text(job, "output")
    image = Image(s)
    s.output(image.submit("true"))
    s.run(f"echo {word}image > /kos/home/{USER}/.cache/kosfs-images/unpacked")
    s.run(f"{submit} told")
    return job


@test()
def no_private_word_reaches_another_user(s: Scenario) -> None:
    word = "".join(secrets.choice("bcdfghjklm") for _ in range(12))
    listener = s.cleanup.enter_context(socket.create_server((SWITCH, 0)))
    listener.settimeout(120)
    plant_files(s, word)
    plant_bucket(s, word)
    job = plant_jobs(s, word, listener)
    s.cleanup.callback(s.run, "kos cancel --all")
    s.cleanup.enter_context(listener.accept()[0])
    # The callback gives up after 30 seconds, so its command line is read first.
    listing = r"for file in /proc/[0-9]*/cmdline; do tr '\0\n' '  ' < $file || :; echo; done"
    lines = [line for machine in MEMBERS for line in s.run(listing, OTHER_USER, machine).splitlines()]
    assert any(line.startswith("curl") for line in lines), lines
    equal([line for line in lines if word in line], [])

    s.run("kos snap create privacy", ROOT)
    s.cleanup.callback(s.run, "kos snap rm privacy", ROOT)
    # The metadata is on every machine's disk, but the search below runs on only one machine.
    on_disks = [s.run(f"grep -rls {word} /var/lib/kosfs || :", OTHER_USER, machine) for machine in MEMBERS]
    equal([files for files in on_disks if files], [])
    s.run(f"echo {word}control > public")
    console = s.run(f"kos serve --web {CONSOLE} > /dev/null 2>&1 & echo $!", ROOT)
    s.cleanup.callback(s.run, f"kill {console}", ROOT)
    wait_until("the console answers", lambda: not s.cluster.attempt(1, f"curl -sf http://{CONSOLE}/")[0])
    shutil.copy(SEARCH, s.cluster.tree(1) / "srv")
    search = f"python3 -S /srv/{SEARCH.name} http://{CONSOLE} {job} {s.directory}/closed"
    # The quotes keep the word out of the command lines of the search itself.
    found = s.run(f"export PREFIX={word[:6]}''{word[6:]}; exec {search}", OTHER_USER)
    equal(found, f"control in {s.directory}/public")
    own = s.run("cat /kos/sys/caches /kos/sys/usage /kos/sys/upstreams")
    assert all(f"{word}{place}" in own for place in ("cache", "quota", "export", "bucket")), own
