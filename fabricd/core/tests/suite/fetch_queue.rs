//! Tests how the leader assigns ranges of remote files (pieces) to the tasks that download them (fetchers).

use kos_core::upstream::{FetchQueue, Piece, PieceSource};
use kos_types::upstream::{FetchFailure, FetcherTask, PIECE_BYTES, RangeState, RemoteObject};
use kos_types::{Attr, Cred, Dirent, FileKind, Ino, Result, Time};

const FILE: Ino = Ino(20);
const SIZE: u64 = 8 * PIECE_BYTES;
const SECOND: u64 = 1_000_000;

/// A mock file that consists of eight download units (pieces), of which only the last has been downloaded.
struct OneFile;

impl PieceSource for OneFile {
    fn is_present(&self, found: Piece) -> Result<bool> {
        Ok(found == piece(7))
    }

    fn object(&self, _: Ino) -> Result<Option<RemoteObject>> {
        Ok(Some(RemoteObject {
            path: "f".into(),
            size: SIZE,
            mtime: Time::default(),
            version: "v".into(),
            commit: String::new(),
        }))
    }

    fn list(&self, _: Ino, _: u64) -> Result<Vec<Dirent>> {
        unreachable!("there is no directory")
    }
}

const fn piece(number: u64) -> Piece {
    Piece { ino: FILE, off: number * PIECE_BYTES }
}

fn want(queue: &mut FetchQueue, number: u64, secs: u64) -> RangeState {
    queue.want(piece(number), (SIZE, u64::MAX), secs * SECOND).0
}

/// Polls the queue as the download task `fetcher`. Returns the offsets of the assigned ranges, in units of
/// `PIECE_BYTES`.
fn poll(queue: &mut FetchQueue, fetcher: u64, seq: u64, capacity: u64) -> Vec<u64> {
    let number = |task| match task {
        FetcherTask::Fetch { off, .. } => off / PIECE_BYTES,
        other => panic!("{other:?}"),
    };
    queue
        .poll(&OneFile, (Ino(fetcher), seq, 16), capacity, 0)
        .expect("polls")
        .into_iter()
        .map(number)
        .collect()
}

#[test]
fn piece_goes_to_one_fetcher_until_that_fetcher_falls_silent() {
    let mut queue = FetchQueue::default();
    (0..3).for_each(|_| _ = want(&mut queue, 2, 0));
    assert_eq!([0, 0, 1].map(|seq| poll(&mut queue, 1, seq, u64::MAX)), [vec![2], vec![2], vec![]]);
    assert!(poll(&mut queue, 2, 0, u64::MAX).is_empty());
    queue.expire(5 * SECOND, 5 * SECOND);
    assert_eq!(poll(&mut queue, 2, 1, u64::MAX), [2]);
    queue.end(piece(2), None, 0);
    assert_eq!((queue.is_fetching(), queue.misses), (false, 1));
}

#[test]
fn second_miss_fetches_the_rest_as_far_as_it_fits() {
    for (capacity, expected) in [(u64::MAX, &[2, 5, 6, 0, 1, 3, 4][..]), (SIZE, &[2, 5, 6]), (0, &[2])] {
        let mut queue = FetchQueue::default();
        [2, 5].into_iter().for_each(|number| _ = queue.want(piece(number), (SIZE, capacity), 0));
        assert_eq!(poll(&mut queue, 1, 0, capacity), expected);
    }
}

#[test]
fn failure_and_timeout_reach_the_readers_and_are_then_forgotten() {
    let mut queue = FetchQueue::default();
    want(&mut queue, 0, 0);
    queue.end(piece(0), Some((FetchFailure::Denied, "no")), 0);
    let states = [1, 2, 121, 122, 124].map(|secs| {
        queue.expire(secs * SECOND, SECOND);
        want(&mut queue, 0, secs)
    });
    let [denied, timed_out] = [FetchFailure::Denied, FetchFailure::TimedOut].map(RangeState::Failed);
    assert_eq!(states, [denied, RangeState::Fetching, RangeState::Fetching, timed_out, RangeState::Fetching]);
}

#[test]
fn prefetch_finishes_with_its_last_piece_or_its_first_error() {
    let attr =
        Attr { size: SIZE, ..Attr::new(FILE, FileKind::File, 0, Cred { uid: 0, gid: 0 }, Time::default()) };
    let ask = |queue: &mut FetchQueue| {
        queue.advance(&OneFile).expect("advances");
        let progress = queue.prefetch((&attr, 1), || Ok(None), 0).expect("has room");
        (progress.bytes_done / PIECE_BYTES, progress.is_finished, progress.error)
    };
    for (failure, end) in
        [(None, (8, true, None)), (Some((FetchFailure::Denied, "no")), (7, true, Some("no".into())))]
    {
        let mut queue = FetchQueue::default();
        ask(&mut queue);
        assert_eq!(poll(&mut queue, 1, 0, u64::MAX), Vec::from_iter(0..7));
        (0..6).for_each(|number| queue.end(piece(number), None, 0));
        assert_eq!(ask(&mut queue), (7, false, None));
        queue.end(piece(6), failure, 0);
        assert_eq!(ask(&mut queue), end);
    }
}

#[test]
fn listing_of_a_silent_fetcher_is_repeated() {
    let mut queue = FetchQueue::default();
    queue.request_sync(SECOND);
    let mut tasks = |fetcher, secs| {
        queue.expire(secs * SECOND, 5 * SECOND);
        queue.poll(&OneFile, (Ino(fetcher), secs, 1), 0, secs * SECOND).expect("polls").len()
    };
    assert_eq!([tasks(1, 0), tasks(1, 1), tasks(2, 5), tasks(2, 6)], [0, 1, 0, 1]);
}
