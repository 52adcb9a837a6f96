"""Servers that change their objects, refuse requests, fall silent or send odd responses."""

from dataclasses import replace

from case import MIB, PIECE, Case, contains, equal, noise, test
from cluster import wait_until
from probe import digest
from proxy import Request, Response, s3_error, s3_listing
from servers import KEYS


@test("each-server")
def changed_object_is_stale_and_never_mixed(case: Case) -> None:
    old, new = noise(PIECE + MIB, 1), noise(PIECE + MIB, 2)
    case.link({"f": old})
    inode = case.probe("os.stat('d/f').st_ino")
    equal(case.probe("read('d/f', 0, 10)"), digest(old[:10]))
    case.put({"f": new})
    reads = ["read(f := os.open('d/f', os.O_RDONLY), 0, 10)", f"read(f, {PIECE}, 10)", f"read(f, {4 * MIB}, 10)"]
    equal(case.probe(*reads, on=3).split(), [digest(old[:10]), "ESTALE", digest(old[4 * MIB :][:10])])
    wait_until("the name is refreshed", lambda: case.probe("os.stat('d/f').st_ino") != inode)
    case.check({"f": new})


@test("each-server")
def removed_object_is_stale(case: Case) -> None:
    case.link({"f": noise(MIB), "g": b"stays"})
    case.store.delete(f"{case.name}/f")
    equal(case.probe("read('d/f')"), "ESTALE")
    wait_until("the name is removed", lambda: case.run("ls d") == "g")


@test("each-server")
def failed_first_listing_leaves_nothing(case: Case) -> None:
    command = f"kos upstream --endpoint {case.proxy.url} d"
    contains(case.fails(f"{KEYS} AWS_SECRET_ACCESS_KEY=wrong {command} {case.address}"), "SignatureDoesNotMatch")
    contains(case.fails(f"{KEYS} {command} s3://missing"), "NoSuchBucket")
    equal((case.run("ls -A"), case.row()), ("", {}))


@test("standalone")  # In the cluster, other tests could use up the limit of 20 events a minute.
def refused_keys_are_reported(case: Case) -> None:
    case.link({"f": b"data"})
    case.run("chmod 755 d")  # The events omit the details of a private directory.
    case.proxy.respond = lambda _: s3_error(403, "AccessDenied", "This key was revoked")
    equal(case.probe("read('d/f')"), "EACCES")
    equal(case.fatal_signal("read_mapped('d/f')"), "BUS")
    contains(case.run("kos upstream"), "This key was revoked")
    contains(case.fails("kos fetch d"), "This key was revoked")
    contains(case.run("cat /kos/sys/events"), "This key was revoked")
    case.proxy.respond = case.proxy.origin
    wait_until("reads work again", lambda: case.probe("read('d/f')") == digest(b"data"))
    equal(case.row()["error"], "")


@test()
def requests_are_repeated(case: Case) -> None:
    objects = {"f": noise(MIB)}
    case.link(objects)

    def respond(request: Request) -> Response:
        match len(case.proxy.downloads()):
            case 1:
                return replace(s3_error(429, "SlowDown", "Too many requests"), headers={"retry-after": "2"})
            case 2:
                return s3_error(503, "ServiceUnavailable", "Try again")
            case attempt:
                return replace(case.proxy.origin(request), is_cut=attempt == 3, seconds_per_chunk=0.2)

    case.proxy.respond = respond
    case.check(objects)
    first, second, *others = case.proxy.downloads()
    assert len(others) >= 2
    # Load can only lengthen this interval.
    assert second.received - first.received >= 2, "Retry-After was ignored"


@test()
def wrong_range_is_never_stored(case: Case) -> None:
    data = noise(2 * PIECE)
    case.link({"f": data})

    def respond(request: Request) -> Response:
        case.proxy.respond = case.proxy.origin
        response = case.proxy.origin(request)
        response.headers["content-range"] = f"bytes 0-{PIECE - 1}/{len(data)}"
        return replace(response, body=data[:PIECE])

    case.proxy.respond = respond
    result = case.probe(f"read('d/f', {PIECE})")
    assert result in ("EIO", digest(data[PIECE:])), result
    wait_until("the right bytes arrive", lambda: case.probe("read('d/f')") == digest(data))


@test()
def silence_blocks_only_missing_bytes(case: Case) -> None:
    objects = {"here": noise(MIB, 1), "missing": noise(MIB, 2)}
    case.link(objects)
    case.run("kos fetch d/here")
    with case.proxy.silent() as first_request:
        reader = case.background.submit(case.check, {"missing": objects["missing"]})
        first_request()
        equal(case.fatal_signal("read_until_alarm('d/missing')", on=3), "ALRM")
        case.check({"here": objects["here"]})
        equal(case.files(), sorted(objects))
        assert not reader.done()
    reader.result()


@test("soak")
def silence_times_out(case: Case) -> None:
    objects = {"read": noise(MIB, 1), "mapped": noise(MIB, 2)}
    case.link(objects)
    with case.proxy.silent():
        mapping = case.background.submit(case.fatal_signal, "read_mapped('d/mapped')", on=3)
        equal(case.probe("read('d/read')"), "ETIMEDOUT")
        equal(mapping.result(), "BUS")
        wait_until("the error is shown", lambda: case.row()["error"])
    wait_until("reads work again", lambda: case.probe("read('d/read')") == digest(objects["read"]))


@test()
def broken_listing_removes_nothing(case: Case) -> None:
    names = [f"{n:04}" for n in range(1200)]
    is_broken = False

    def respond(request: Request) -> Response:
        if "continuation-token" not in request.query:
            return s3_listing(request, {f"{case.name}/{name}": "STANDARD" for name in names[:1000]}, next_page="2")
        if is_broken:
            return s3_error(400, "InvalidArgument", "The token has expired")
        return s3_listing(request, {f"{case.name}/{name}": "STANDARD" for name in names[1000:]})

    case.proxy.respond = respond
    case.link({})
    is_broken = True
    contains(case.fails("kos upstream --refresh d"), "The token has expired")
    equal(case.row()["state"], "failed")
    # A gateway's login page is not an empty listing.
    case.proxy.respond = lambda _: Response(200, b"<html><body>Please log in</body></html>")
    case.fails("kos upstream --refresh d")
    equal(case.files(on=3), names)


@test()
def keys_that_are_no_paths_are_counted(case: Case) -> None:
    good = ["both.txt", "both/f", "n" * 255, "z"]
    bad = ["a//b", "../up", "a/./b", "n" * 256, "both"]
    classes = dict.fromkeys(good + bad, "STANDARD") | {"cold": "GLACIER", "colder": "DEEP_ARCHIVE"}
    listed = {f"{case.name}/{key}": storage_class for key, storage_class in classes.items()}
    case.proxy.respond = lambda request: s3_listing(request, listed)
    case.link({})
    equal((case.files(), case.run("ls")), (good, "d"))
    equal((case.row()["files"], case.row()["skipped"]), (len(good), len(classes) - len(good)))
