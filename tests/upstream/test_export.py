"""Export directories, and snapshots that are sent to a bucket."""

from case import MIB, Case, contains, equal, test
from cluster import ROOT, wait_until
from probe import digest
from proxy import Request, Response, s3_error
from servers import KEYS


def export(case: Case, options: str = "") -> None:
    case.run(f"mkdir -p d; {KEYS} kos export d {case.address} --endpoint {case.proxy.url} {options}")


def uploaded(case: Case) -> dict[str, bytes]:
    prefix = case.name + "/"
    return {key.removeprefix(prefix): case.store.read(key) for key in case.store.keys(prefix)}


@test("each-server")
def files_are_uploaded_and_nothing_is_deleted(case: Case) -> None:
    case.run(f"mkdir -p d/sub; touch d/empty; echo 1 > 'd/sub/ä +%#'; head -c {20 * MIB} /dev/urandom > d/large")
    export(case)
    case.run("kos export --wait d")
    objects = uploaded(case)
    equal(sorted(objects), case.files())
    case.check(objects)
    case.proxy.requests.clear()
    case.run("rm d/empty; echo 2 > 'd/sub/ä +%#'; kos export --wait d", on=3)
    equal(uploaded(case), objects | {"sub/ä +%#": b"2\n"})
    equal([request.method for request in case.proxy.requests].count("PUT"), 1)
    case.run("kos export --remove d")
    equal((case.row(), case.files()), ({}, ["large", "sub/ä +%#"]))


@test()
def file_is_uploaded_after_its_last_close(case: Case) -> None:
    export(case, "--every never")
    script = "exec 3> d/open; echo 1 >&3; sync d/open; echo 1 > d/closed; until [ -e go ]; do sleep 0.2; done"
    writer = case.background.submit(case.run, f"{script}; echo 2 >&3", on=3)
    wait_until("only the open file is pending", lambda: uploaded(case) and case.row()["pending"] == 1)
    equal(uploaded(case), {"closed": b"1\n"})
    case.run("touch go")
    writer.result()
    wait_until("the file is uploaded", lambda: "open" in uploaded(case))
    equal(uploaded(case)["open"], b"1\n2\n")


@test("each-server")
def foreign_object_is_not_replaced(case: Case) -> None:
    case.put({"taken": b"theirs"})
    export(case)
    contains(case.fails("echo ours > d/taken; sleep 0.05; echo ours > d/unused; kos export --wait d"), "taken")
    equal(uploaded(case), {"taken": b"theirs"})
    case.run("rm d/taken; kos export --wait d")
    equal(uploaded(case), {"taken": b"theirs", "unused": b"ours\n"})
    case.put({"unused": b"theirs now"})
    contains(case.fails("echo again > d/unused; kos export --wait d"), "unused")
    equal(uploaded(case)["unused"], b"theirs now")


@test("soak")
def object_is_one_state_of_its_file(case: Case) -> None:
    rewrite = "dd if=/dev/urandom of=d/f bs=1M count=40 conv=notrunc status=none; sha256sum < d/f | cut -c -64"
    states: list[str] = []
    objects: list[str] = []

    def respond(request: Request) -> Response:
        if request.target.endswith(("?uploads", "?uploads=")) and len(states) == 1:
            states.append(case.run(rewrite))
        response = case.proxy.origin(request)
        if request.method == "POST" and "uploadId" in request.query:
            objects.append(digest(uploaded(case)["f"]))
        return response

    case.proxy.respond = respond
    states.append(case.run(f"mkdir d; {rewrite}"))
    export(case)
    wait_until("both states are uploaded", lambda: len(objects) == 2)
    equal(objects, states)


@test("soak")
def failed_upload_is_repeated(case: Case) -> None:
    export(case)
    case.proxy.respond = lambda _: s3_error(403, "AccessDenied", "The bucket is locked")
    contains(case.fails("echo data > d/f; kos export --wait d"), "The bucket is locked")
    case.proxy.respond = case.proxy.origin
    wait_until("the file is uploaded", lambda: uploaded(case) == {"f": b"data\n"})


@test("soak", "alone")
def export_survives_the_leader(case: Case) -> None:
    export(case)
    case.run("echo data > d/f; sync d/f")
    with case.cluster.powered_off(case.cluster.leader()):
        wait_until("the file is uploaded", lambda: uploaded(case) == {"f": b"data\n"})


@test("standalone", "alone", "each-server")
def snapshots_pass_through_a_bucket(case: Case) -> None:
    snap = f"{KEYS} AWS_ENDPOINT_URL={case.proxy.url} kos snap"
    case.run(f"mkdir d; head -c {20 * MIB} /dev/urandom > d/large; echo 1 > d/small")
    case.run("kos snap create one; echo 2 > d/small; kos snap create two", uid=ROOT)
    case.cleanup.callback(case.run, "kos snap rm one two", uid=ROOT)
    case.run(f"{snap} send one --to {case.address}/one", uid=ROOT)
    case.run(f"{snap} send two --to {case.address}/two --since one", uid=ROOT)
    case.fails(f"{snap} send absent --to {case.address}/absent", uid=ROOT)
    case.fails(f"{snap} send two --to {case.address}/one", uid=ROOT)
    streams = uploaded(case)
    equal(sorted(streams), ["one", "two"])
    for name in streams:
        case.run(f"{snap} receive copy --from {case.address}/{name}", uid=ROOT)
        case.run(f"diff -r --no-dereference /kos/snap/{name} copy", uid=ROOT)
    case.put({"cut": streams["one"][:MIB]})
    case.fails(f"{snap} receive cut --from {case.address}/cut", uid=ROOT)
