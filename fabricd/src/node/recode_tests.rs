//! Tests which replacements of a stripe the committer accepts.

use kos_types::{FileKind, Geometry, Kind, Op, Origin, Policy, ROOT, Recode, XattrMode, xattr};

use super::compaction_tests::{LEN, create, open, write};

#[test]
fn a_replacement_must_meet_the_policy_of_a_snapshot() {
    for is_overwritten in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let server = open(dir.path());
        let node = &server.state;
        let ino = create(node, ROOT, b'a', FileKind::File);
        let old = write(node, ino, 0);
        node.propose(Op::TakeSnapshot { name: b"before".to_vec() }).expect("commits");
        let (name, value) = (xattr::EC.to_vec(), b"2+1".to_vec());
        node.propose(Op::SetXattr { ino, name, value, mode: XattrMode::Any }).expect("commits");
        if is_overwritten {
            write(node, ino, 0);
        }
        let recode = |geometry| {
            let policy = Policy { geometry, ..Policy::default() };
            let new = (node.write_stripe(policy, &[7; LEN as usize]).expect("writes"), policy, LEN);
            let recode =
                Recode { ino, off: 0, len: LEN, old, new, is_written: true, must_tolerate_loss: false };
            node.commit(Origin::default(), Op::Recode(recode)).map(drop).map_err(|e| e.kind())
        };
        assert_eq!(recode(Geometry::new(2, 1).expect("a code")), Err(Kind::Busy), "{is_overwritten}");
        assert_eq!(recode(Geometry::FOR_TWO_DIRS), Ok(()), "{is_overwritten}");
    }
}
