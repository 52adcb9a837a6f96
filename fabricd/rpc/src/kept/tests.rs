//! Unit tests of the metadata cache, with the leader's messages simulated step by step.

use kos_types::lease::Span;
use kos_types::{Cred, Dirent, FileKind, Sharing, Time};

use super::*;

const FILE: Ino = Ino(90);
const DIR: Ino = Ino(91);
const NOW: u64 = 5;
const END: u64 = 9;
const ID: GrantId = GrantId { term: 1, counter: 1 };

fn live() -> Kept {
    let mut kept = Kept::default();
    kept.connected(true);
    kept.lasts_until(END);
    kept
}

fn attr(ino: Ino, size: u64) -> Attr {
    Attr { size, ..Attr::new(ino, FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time::default()) }
}

/// Looks up a key, and on a miss offers `answer` to the cache as the leader's response. Returns true on a
/// hit.
fn ask(kept: &mut Kept, (ino, question): (Ino, Question), answer: Answer) -> bool {
    let found = kept.find(NOW, ino, &question);
    if found.is_none() {
        kept.note(NOW, kept.moment(), (ino, question), &Ok(answer.clone()));
    }
    found.inspect(|found| assert_eq!(*found, Ok(answer))).is_some()
}

fn stat(kept: &mut Kept, ino: Ino, size: u64) -> bool {
    ask(kept, (ino, Question::Attr), Answer::Attr(attr(ino, size)))
}

/// Grants every pending request with the lease that `grant` returns. Returns the number of grants.
fn grant_as(kept: &mut Kept, grant: impl Fn(Want) -> Want) -> usize {
    let mut count = 0;
    for message in std::mem::take(&mut kept.out) {
        if let ToLeader::Ask { request, wants } = message {
            assert!(kept.hears(&ToClient::Granted { request, id: ID, grants: vec![grant(wants[0])] }));
            count += 1;
        }
    }
    count
}

fn grant(kept: &mut Kept) -> usize {
    grant_as(kept, |want| Want::attr(want.ino, Mode::Shared))
}

fn recall(kept: &mut Kept, ino: Ino) {
    assert!(kept.hears(&ToClient::Recall { id: ID, ino, lane: Lane::Attr, span: Span::ALL }));
}

fn warm(kept: &mut Kept, mut is_kept: impl FnMut(&mut Kept) -> bool) {
    let is_warm = (0..=2 * MISSES_MAX).any(|_| {
        grant(kept);
        is_kept(kept)
    });
    assert!(is_warm);
}

#[test]
fn an_answer_is_kept_only_if_its_keep_was_held_from_before_the_question() {
    let mut kept = live();
    assert!(!stat(&mut kept, FILE, 1) && kept.out.is_empty(), "one miss requests no lease");
    assert!(!stat(&mut kept, FILE, 1));
    let late = |kept: &mut Kept, asked| {
        kept.note(NOW, asked, (FILE, Question::Attr), &Ok(Answer::Attr(attr(FILE, 0))));
    };
    let before = kept.moment();
    assert_eq!(grant(&mut kept), 1);
    late(&mut kept, before);
    assert!(!stat(&mut kept, FILE, 1) && stat(&mut kept, FILE, 1));
    let under_first = kept.moment();
    recall(&mut kept, FILE);
    assert_eq!(kept.out, [release(FILE), ToLeader::Ack { recall: ID, seq: 0 }]);
    warm(&mut kept, |kept| stat(kept, FILE, 2));
    late(&mut kept, under_first);
    assert!(stat(&mut kept, FILE, 2));
}

#[test]
fn nothing_outlasts_the_session_or_the_connection() {
    let ends: [fn(&mut Kept); 4] =
        [Kept::give_up, |kept| kept.lasts_until(0), |kept| kept.connected(true), |kept| recall(kept, TREE)];
    for end in ends {
        let mut kept = live();
        warm(&mut kept, |kept| stat(kept, FILE, 1));
        assert!(kept.spares(NOW, FILE));
        assert_eq!(kept.attr(END, FILE), None);
        end(&mut kept);
        kept.lasts_until(END);
        assert_eq!((kept.attr(NOW, FILE), &kept.closable[..]), (None, &[FILE][..]));
    }
}

#[test]
fn nothing_is_kept_of_a_leader_that_recalls_nothing() {
    let mut kept = live();
    let mut asked = 0;
    for _ in 0..10 {
        assert!(!stat(&mut kept, FILE, 1) && !stat(&mut kept, DIR, 1));
        asked += grant_as(&mut kept, |want| want);
    }
    assert_eq!(asked, 1);
}

#[test]
fn listings_and_policies_need_the_keeps_of_all_that_they_show() {
    let mut kept = live();
    let list = |kept: &mut Kept, size| {
        let entries = vec![Dirent { cookie: 3, name: b"file".into(), attr: attr(FILE, size) }];
        ask(kept, (DIR, Question::List { after: 0, max: 9 }), Answer::Entries(entries))
    };
    warm(&mut kept, |kept| list(kept, 1));
    recall(&mut kept, FILE);
    assert!(!list(&mut kept, 2));
    let sharing = |kept: &mut Kept| ask(kept, (FILE, Question::Sharing), Answer::Sharing(Sharing::default()));
    for changed in [POLICIES, FILE] {
        warm(&mut kept, sharing);
        recall(&mut kept, changed);
        assert!(!sharing(&mut kept));
    }
}

#[test]
fn what_changes_all_the_time_is_seldom_kept_until_it_rests() {
    let (mut kept, mut granted) = (live(), 0);
    for size in 0..1000 {
        for _ in 0..3 {
            stat(&mut kept, FILE, size);
            granted += grant(&mut kept);
        }
        recall(&mut kept, FILE);
    }
    assert!((1..20).contains(&granted), "{granted}");
    warm(&mut kept, |kept| stat(kept, FILE, 0));
    assert!((0..WORTH).all(|_| stat(&mut kept, FILE, 0)));
    recall(&mut kept, FILE);
    (0..MISSES).for_each(|_| assert!(!stat(&mut kept, FILE, 1)));
    assert_eq!(grant(&mut kept), 1);
}

#[test]
fn what_is_of_no_use_makes_room_and_is_released() {
    let mut kept = live();
    warm(&mut kept, |kept| stat(kept, FILE, 1));
    let mut at_leader = 1;
    for ino in (100..).take(3 * KEEPS_MAX).map(Ino) {
        (0..MISSES).for_each(|_| _ = stat(&mut kept, ino, 1));
        at_leader -= kept.out.iter().filter(|message| matches!(message, ToLeader::Release { .. })).count();
        at_leader += grant(&mut kept);
        assert!(at_leader <= KEEPS_MAX && stat(&mut kept, FILE, 1));
    }
    assert_eq!((kept.inodes.len(), at_leader), (KEEPS_MAX, KEEPS_MAX));
    for nth in 0..2000_u32 {
        ask(&mut kept, (FILE, Question::Xattr(nth.to_le_bytes().into())), Answer::Bytes(vec![0; 64 << 10]));
        assert!(kept.bytes <= KEPT_BYTES_MAX);
    }
    assert_eq!(kept.bytes, kept.inodes.values().map(|inode| inode.bytes).sum());
}

#[test]
fn how_new_files_are_shared_is_kept_while_their_directory_changes() {
    let mut kept = live();
    let question = Question::sharing_in(DIR).expect("the directory is cacheable");
    let sharing = |kept: &mut Kept| ask(kept, question.clone(), Answer::Sharing(Sharing::default()));
    warm(&mut kept, sharing);
    recall(&mut kept, DIR);
    assert!(sharing(&mut kept));
    recall(&mut kept, POLICIES);
    assert!(!sharing(&mut kept));
}
