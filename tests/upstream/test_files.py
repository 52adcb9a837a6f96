"""What programs see in an upstream directory while nothing fails."""

import json

from case import MIB, PIECE, Case, contains, equal, noise, test
from cluster import MEMBERS, OTHER_USER, ROOT, USER, wait_until
from probe import digest
from servers import BUCKET, SECRET_KEY


@test("each-server")
def names_come_first_and_bytes_on_demand(case: Case) -> None:
    objects = {"empty": b"", "one": b"1", "a/b/c": noise(70_000), "a/ä &+%20#?.txt": b"odd", "zeros": bytes(PIECE + 5)}
    size = sum(map(len, objects.values()))
    case.store.put(f"{case.name}-sibling/other", b"outside the prefix")
    case.link(objects)
    equal(case.files(on=3), sorted(objects))
    equal(case.run("stat -c '%u %a' d/a d/one"), f"{USER} 755\n{USER} 644")
    equal(case.attribute("seal", "d/one"), "1")
    equal(case.attribute("durability", "d/one"), "scratch")
    equal(case.attribute("here"), f"0/{size}")
    equal(case.proxy.downloads(), [])
    for machine in MEMBERS:
        case.check(objects, on=machine)
    equal(case.proxy.downloaded_bytes, size)
    assert all("if-match" in request.headers for request in case.proxy.downloads())
    equal(case.attribute("here"), f"{size}/{size}")
    row = case.row()
    equal([row[name] for name in ("files", "bytes", "bytes_here", "skipped", "error")], [5, size, size, 0, ""])
    contains(case.run("kos upstream"), case.address)
    contains(case.run("cat /kos/sys/metrics"), f'kos_upstream_bytes_here{{inode="{row["inode"]}"}} {size}')
    wait_until("hits and misses are counted", lambda: (now := case.row())["opens"] > now["misses"] > 0)


@test("alone")
def three_machines_fetch_each_byte_once(case: Case) -> None:
    data = noise(4 * PIECE + 123)
    case.link({"f": data})
    with case.proxy.silent() as first_request:
        ways = zip(MEMBERS, ("read", "read", "read_mapped"), strict=True)
        readers = [case.background.submit(case.probe, f"{way}('d/f')", on=machine) for machine, way in ways]
        first_request()
    equal([reader.result() for reader in readers], [digest(data)] * 3)
    equal(case.proxy.downloaded_bytes, len(data))
    case.proxy.requests.clear()
    for machine in MEMBERS:
        case.check({"f": data}, on=machine)
    equal(case.proxy.requests, [])


@test()
def second_miss_fetches_the_whole_file(case: Case) -> None:
    data = noise(3 * PIECE + 1)
    case.link({"f": data})
    equal(case.probe(f"read('d/f', {PIECE + MIB}, 10)"), digest(data[PIECE + MIB :][:10]))
    equal((case.here(), case.proxy.downloaded_bytes), (PIECE, PIECE))
    equal(case.probe(f"read('d/f', {MIB}, 10)"), digest(data[MIB:][:10]))
    wait_until("the rest follows", lambda: case.here() == len(data))
    case.check({"f": data}, on=3)


@test()
def missing_bytes_are_not_holes(case: Case) -> None:
    data = noise(MIB)
    case.link(dict.fromkeys(("cp", "tar", "direct", "mapped"), data))
    equal(case.probe("os.lseek(os.open('d/cp', os.O_RDONLY), 0, os.SEEK_HOLE)"), str(MIB))
    equal(case.probe("os.stat('d/cp').st_blocks * 512"), str(MIB))
    case.run("cp d/cp cp; tar -C d --sparse -c tar | tar -x")
    results = case.probe("read('cp')", "read('tar')", "read_direct('d/direct')", "read_mapped('d/mapped')")
    equal(results.split(), [digest(data)] * 4)
    case.run("cp -a d copy; touch copy/new; kos release d")
    equal(case.probe("read('copy/cp')", on=3), digest(data))


@test()
def changes_are_refused(case: Case) -> None:
    case.link({"f": b"data", "sub/g": b"more"})
    case.run("touch outside")
    changes = ["open('d/new', 'w')", "open('d/f', 'a')", "os.truncate('d/f', 0)", "os.unlink('d/f')"]
    changes += ["os.mkdir('d/sub/new')", "os.symlink('f', 'd/new')", "os.rename('d/f', 'd/new')"]
    changes += ["os.link('d/f', 'd/new')", "os.chmod('d/f', 0o600)", "os.setxattr('d/f', 'user.kos.seal', b'0')"]
    crossings = [f"os.{call}{paths}" for call in ("link", "rename") for paths in (("d/f", "out"), ("outside", "d/in"))]
    for uid in USER, ROOT:
        equal(case.probe(*changes, uid=uid).split(), ["EROFS"] * len(changes))
        equal(case.probe(*crossings, uid=uid).split(), ["EXDEV"] * len(crossings))
    equal(case.files(), ["f", "sub/g"])
    case.check({"f": b"data"})


@test()
def other_users_read_as_the_directory_allows(case: Case) -> None:
    case.link({"f": b"data"}, "--keys team")
    keys = f"/kos/home/{USER}/.kos-upstream/team"
    equal(case.run(f"stat -c '%u %a' {keys}"), f"{USER} 600")
    assert SECRET_KEY not in case.attribute("upstream") + case.run("kos upstream; cat /kos/sys/{events,upstreams}")
    equal(case.probe("read('d/f')", uid=OTHER_USER), "EACCES")
    case.run("chmod 755 d")
    equal(case.probe("read('d/f')", f"read('{keys}')", uid=OTHER_USER).split(), [digest(b"data"), "EACCES"])
    machine = case.proxy.downloads()[0].machine
    equal(case.run(f"ps -o uid= -p {case.fetchers(machine)[0]}", on=machine), str(USER))
    case.run("chmod 777 d")
    equal(case.probe("os.removexattr('d', 'user.kos.upstream')", uid=OTHER_USER), "EPERM")
    case.fails("kos upstream --remove d", uid=OTHER_USER)
    case.run("chmod 700 d")
    equal(case.probe("read('d/f')", on=3, uid=OTHER_USER), "EACCES")
    case.check({"f": b"data"})


@test()
def attribute_alone_links_a_public_bucket(case: Case) -> None:
    case.put({"f": b"public"})
    resources = [f"arn:aws:s3:::{BUCKET}", f"arn:aws:s3:::{BUCKET}/{case.name}/*"]
    rule = {"Effect": "Allow", "Principal": "*", "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": resources}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [rule]})
    case.store.client.put_bucket_policy(Bucket=BUCKET, Policy=policy)
    value = f"{case.address} endpoint={case.proxy.url}"
    case.run("mkdir d")
    for bad in "ftp://host", f"{value} refresh=1s", f"{value} colour=red":
        equal(case.probe(f"os.setxattr('d', 'user.kos.upstream', b'{bad}')"), "EINVAL")
    equal(case.probe(f"os.setxattr('.', 'user.kos.upstream', b'{value}')"), "ENOTEMPTY")
    case.run(f"setfattr -n user.kos.upstream -v '{value}' d")
    wait_until("the listing has ended", case.files)
    case.check({"f": b"public"})
    assert not any("authorization" in request.headers for request in case.proxy.requests)


@test()
def fetch_release_and_detach(case: Case) -> None:
    objects = {"a/f": noise(PIECE + 1), "a/g": b"small", "b": noise(MIB)}
    case.link(objects)
    case.run("kos fetch d/a")
    equal((case.here("d/a"), case.here("d/b")), (PIECE + 6, 0))
    equal(case.probe("os.removexattr('d', 'user.kos.upstream')"), "EBUSY")
    case.run("kos release d/a/f")
    equal(case.here(), 5)
    case.run("kos fetch d; setfattr -x user.kos.upstream d")
    equal(case.row(), {})
    case.run("sync d; ! getfattr -n user.kos.stored-as d/a/f")
    equal(case.attribute("durability", "d/a/f"), "disk")
    case.proxy.requests.clear()
    case.check(objects, on=3)
    case.run("touch d/new; mv d/b moved; kos unseal moved; echo more >> moved; rm -r d")
    equal(case.proxy.requests, [])


@test()
def remove_drops_the_tree_but_not_the_objects(case: Case) -> None:
    case.link({"a/f": b"fetched", "g": b"missing"})
    case.run("cat d/a/f; kos upstream --remove d")
    equal(case.run("find . -type f", on=3), "")
    equal(len(case.store.keys(case.name + "/")), 2)
    wait_until("the fetcher has ended", lambda: not any(map(case.fetchers, MEMBERS)))


@test("each-server")
def refresh_gives_changed_objects_new_inodes(case: Case) -> None:
    case.link({"same": b"same", "changed": b"old", "gone/f": b"gone", "turns": b"file"})
    case.check({"same": b"same", "changed": b"old"}, on=3)
    before = case.run("stat -c %i d/same d/changed").split()
    for path in "gone/f", "turns":
        case.store.delete(f"{case.name}/{path}")
    objects = {"changed": b"new", "added": b"added", "turns/f": b"directory"}
    case.put(objects)
    equal(case.run("exec 3< d/changed; kos upstream --refresh d &>/dev/null; cat <&3"), "old")
    equal(case.run("ls d", on=3).split(), ["added", "changed", "same", "turns"])
    after = case.run("stat -c %i d/same d/changed", on=3).split()
    assert after[0] == before[0] and after[1] != before[1], (before, after)
    equal(case.here("d/same"), 4)
    case.check(objects, on=3)


@test()
def refresh_runs_periodically(case: Case) -> None:
    case.link({"f": b"first"}, "--every 10s")
    case.put({"g": b"second"})
    wait_until("the new object appears", lambda: case.files() == ["f", "g"])


@test()
def cache_limit_evicts_bytes_but_not_names(case: Case) -> None:
    objects = {f"f{n}": noise(PIECE, n) for n in range(10)}
    case.link(objects)
    case.run("setfattr -n user.kos.cache -v bytes=64M d")
    case.check(objects)
    wait_until("the directory is within its limit", lambda: case.here() <= 64 * MIB)
    equal(case.files(), sorted(objects))
    evicted = next(path for path in objects if case.here(f"d/{path}") == 0)
    case.check({evicted: objects[evicted]}, on=3)


@test("soak")
def file_larger_than_the_cache_limit_is_read(case: Case) -> None:
    objects = {"f": noise(12 * PIECE)}
    case.link(objects)
    case.run("setfattr -n user.kos.cache -v bytes=64M d")
    case.check(objects)
    wait_until("the directory is within its limit", lambda: case.here() <= 64 * MIB)


@test()
def idle_bytes_are_evicted(case: Case) -> None:
    objects = {"f": noise(MIB)}
    case.link(objects)
    case.check(objects)
    case.run("setfattr -n user.kos.cache -v idle=2s d")
    wait_until("the file is evicted", lambda: case.here() == 0)
    case.check(objects, on=3)


@test()
def snapshots_show_the_directory_empty(case: Case) -> None:
    case.link({"sub/f": b"data"})
    case.run("kos fetch d; kos snap create empty", uid=ROOT)
    equal(case.run(f"ls -A /kos/snap/empty/{case.name}/d"), "")
    case.run("kos snap rm empty", uid=ROOT)


@test("soak")
def idle_fetcher_ends_and_a_miss_restarts_it(case: Case) -> None:
    case.link({"f": b"data"})
    assert any(map(case.fetchers, MEMBERS))
    wait_until("the fetcher has ended", lambda: not any(map(case.fetchers, MEMBERS)))
    case.check({"f": b"data"})
