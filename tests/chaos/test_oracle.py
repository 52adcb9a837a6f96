"""Plants a violation of each safety rule in a small history and checks that the oracle reports it."""

import math
import tempfile
import unittest
from pathlib import Path

from audit import missing
from history import Fault, Op, body
from promises import Check
from records import JOB_OUTPUT, record
from rules import failed_sync

ONE = frozenset({1})
CUT = Fault("cut-5", 1, 10, 20, silent=ONE)
CUT_WITH_LOCK = CUT._replace(may_lose_locks=True)
HALT = Fault("halt", 1, 10, 20, crashed=ONE)
ALL_HALT = Fault("all-halt", 0, 10, 20, crashed=frozenset({1, 2, 3}))
OVERLOAD = Fault("overload", 1, 10, 20)
TAG = "1.5c:9000000000:120"
WRITES = [
    Op(1, "journal-open", "1.5", "-", 7, 7.1, "ok"),
    Op(1, "journal-write", "1.5", "1", 8, 8.1, "ok"),
    Op(1, "journal-write", "1.5", "2", 9, 9.1, "ok"),
]
BOTH_RECORDS = record("1.5", 0) + record("1.5", 1)


def close(answer: str, at: float = 30) -> Op:
    return Op(1, "journal-close", "1.5", "2", at, at + 0.1, answer)


class Oracle(unittest.TestCase):
    def setUp(self) -> None:
        self.files = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.files / "jobs").mkdir()
        self.store("log", b"")
        for counter in ("flock", "lockf", "guarded"):
            self.store(counter, b"0")

    def store(self, name: str, data: bytes) -> None:
        (self.files / name).parent.mkdir(parents=True, exist_ok=True)
        (self.files / name).write_bytes(data)

    def accepts(self, ops: list[Op], *faults: Fault) -> None:
        self.assertEqual(Check(ops, list(faults), self.files, 0).all(), [])

    def reports(self, text: str, ops: list[Op], *faults: Fault) -> None:
        self.assertIn(text, "\n".join(Check(ops, list(faults), self.files, 0).all()))

    def test_buffered_files_vanish_only_whole_and_in_order(self) -> None:
        first, second = (Op(1, "tree-file", "buffered", f"{number}:9:120", 9.8, 9.9, "ok") for number in (0, 1))
        self.accepts([first, second], HALT)
        self.reports("is missing", [first], CUT)
        self.reports("is missing", [first._replace(key="committed")], HALT)
        self.store(f"trees/buffered/{second.value}", b"")
        self.reports("is incomplete", [second], HALT)
        self.store(f"trees/buffered/{second.value}", body(second.value))
        self.reports("a later one survived", [first, second], HALT)
        self.reports("a listing missed", [second, Op(2, "tree-list", "buffered", "-", 11, 12, "0")])

    def test_closed_file_survives_the_loss_of_its_writer(self) -> None:
        ops = [Op(1, "create", "1.5", TAG, 9, 9.1, "ok")]
        self.store("names/1.5", body(TAG))
        self.accepts(ops, HALT)
        self.store("names/1.5", b"")
        self.reports("1.5 is empty", ops, HALT)
        self.reports("1.5 is empty", ops, CUT_WITH_LOCK)
        self.accepts(ops, ALL_HALT)

    def test_silent_mount_keeps_buffered_data_unless_it_lost_a_lock(self) -> None:
        self.reports("rule 2", [*WRITES, close("!EIO")], CUT)
        self.accepts([*WRITES, close("!EIO")], CUT_WITH_LOCK)

    def test_crash_may_lose_only_unsynced_data(self) -> None:
        unanswered = close("-")._replace(end=math.inf)
        self.accepts([*WRITES, unanswered], HALT)
        synced = Op(1, "journal-sync", "1.5", "2", 9.2, 9.3, "ok")
        self.reports("acknowledged 2", [*WRITES, synced, unanswered], ALL_HALT)

    def test_unreported_loss_is_a_violation(self) -> None:
        self.store("journals/1.5", BOTH_RECORDS)
        self.accepts([*WRITES, close("ok")], CUT_WITH_LOCK)
        self.store("journals/1.5", bytes(64) + record("1.5", 1))
        self.reports("rules 1 and 3", [*WRITES, close("ok")], CUT_WITH_LOCK)
        self.store("journals/1.5", record("1.5", 1))
        self.reports("never written", [*WRITES, close("!EIO")], CUT_WITH_LOCK)

    def test_reader_sees_older_contents_only_during_an_outage(self) -> None:
        self.store("journals/1.5", BOTH_RECORDS)
        read = Op(2, "follow", "1.5", "-", 15, 15.1, "1")
        self.accepts([*WRITES, read, close("ok")], CUT)
        self.reports("a reader missed", [*WRITES, read, close("ok")], OVERLOAD)
        self.reports("a reader missed", [*WRITES, close("ok", 9.5), read], CUT)

    def test_update_under_a_lost_lock_must_fail(self) -> None:
        self.store("guarded", b"1")
        taken, late = Op(2, "count", "guarded", "-", 14, 15, "1"), Op(1, "count", "guarded", "-", 9, 21, "1")
        self.reports("counted 2 times", [late, taken], CUT_WITH_LOCK)
        self.accepts([late._replace(answer="!EIO"), taken], CUT_WITH_LOCK)

    def test_done_job_has_all_its_output(self) -> None:
        ops = [Op(2, "result", "-", "-", 9, 9.1, "7")]
        self.store("results/7/status", b'state = "done"')
        for name in ("stdout", "result/out"):
            self.store("results/7/stdout", b"0\n" + JOB_OUTPUT.encode())
            self.store("results/7/result/out", JOB_OUTPUT.encode())
            self.accepts(ops, CUT)
            self.store(f"results/7/{name}", b"9\n")
            self.reports("rule 3", ops, CUT)
        self.store("results/7/status", b'state = "failed"')
        self.accepts(ops, CUT)
        self.reports("rule 5", ops, OVERLOAD)

    def test_rescue_must_return_every_witness(self) -> None:
        tags = ["whole:0:120", "zeroed:1:120", "damaged:2:120", "lost:3:120"]
        self.store(tags[0], body(tags[0]))
        self.store(tags[1], bytes(120))
        self.store(f"{tags[2]}.damaged", body(tags[2]))
        self.assertEqual(missing(tags, self.files), tags[1:])

    def test_final_sync_reports_only_losses_that_a_fault_allows(self) -> None:
        def verdict(path: str, fault: Fault) -> str:
            message = f"kos: not all data could be synced\nRecent writes to these files were lost:\n  {path}\n"
            return "\n".join(failed_sync(message, 1, [fault]))

        shared, private = "/kos/mem/chaos/page", "/kos/mem/chaos/journals/1.5"
        self.assertEqual([verdict(shared, CUT), verdict(private, CUT_WITH_LOCK)], ["", ""])
        self.assertIn("rule 2", verdict(private, CUT))
        self.assertIn("rule 5", verdict(shared, OVERLOAD))
        self.assertIn("kos sync fails", "\n".join(failed_sync("kos: timed out\n", 1, [HALT])))

    def test_errors_need_a_crash_or_silence_of_their_machine(self) -> None:
        failed = Op(1, "append", "-", "1.5", 12, 13, "!EIO")
        self.accepts([failed], CUT)
        self.reports("rule 5", [failed], OVERLOAD)
        self.reports("rule 5", [failed._replace(machine=2)], HALT)
        self.reports("rule 2", [failed._replace(kind="create", key="1.5", value=TAG)], CUT)
