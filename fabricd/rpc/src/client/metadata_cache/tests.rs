//! Tests of the metadata cache. The tests play the leader, and choose the order in which messages arrive.

use kos_types::lease::Span;
use kos_types::{Cred, Dirent, Extent, ExtentMap, FileKind, Policy, Sharing, Source, StripeId, Time};

use super::*;
use crate::protocol::trailer::InheritedSettings;

const FILE: Ino = Ino(100);
const NOW: u64 = 10;
const EXPIRY: u64 = 3_000_000;
const SIZE: u64 = 1000;

/// A cache, and the serial number of the latest release that its leader has received.
struct Harness(MetadataCache, u64);

fn attr(ino: Ino) -> Attr {
    Attr { size: SIZE, ..Attr::new(ino, FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time::default()) }
}

impl Harness {
    fn new() -> Self {
        let mut harness = Self(MetadataCache::default(), 0);
        harness.0.connected(NOW, true);
        harness.0.set_valid_until(EXPIRY);
        harness.deliver();
        harness
    }

    /// Delivers the cache's messages to the leader, and returns the released inodes.
    fn deliver(&mut self) -> Vec<Ino> {
        let released = |message| {
            let ToLeader::Release { ino, stamp, .. } = message else { return None };
            self.1 = stamp.counter;
            Some(ino)
        };
        self.0.outbox.drain(..).filter_map(released).collect()
    }

    /// Sends a request for a lease. Returns the request and the leader's response, which is still in transit.
    fn send(&mut self, ino: Ino) -> (ReadLeaseRequest, LeaseGrants) {
        let request = self.0.request(NOW, vec![(ino, LeasePurpose::Read)]);
        let (sharing, policy, space) =
            (Sharing::default(), Policy::default(), Some(SpaceRule::SessionCredit));
        let (inherited, open) = (
            Some(InheritedSettings { sharing, policy, space, deferral: None }),
            Some(SpareOpen { seal: None }),
        );
        let metadata =
            InodeMetadata { attr: attr(ino), xattrs: Vec::new(), dir: None, inherited, open, extents: None };
        let inodes = request.wanted.iter().map(|_| (ino, Some(metadata.clone()))).collect();
        (request, LeaseGrants { last_release: self.1, inodes, offer: None })
    }

    /// Delivers a response, and returns whether `FILE` is cached afterwards.
    fn receive(&mut self, (request, grants): (ReadLeaseRequest, LeaseGrants)) -> bool {
        self.0.complete(NOW, &request, Some(grants), None);
        self.0.attr(NOW, FILE).is_some()
    }

    fn fetch(&mut self, ino: Ino) -> bool {
        let sent = self.send(ino);
        self.receive(sent)
    }

    fn query(&mut self, query: &MountRequest, response: &MountResponse) {
        let (request, grants) = self.send(FILE);
        self.0.complete(NOW, &request, Some(grants), Some((query, response)));
    }

    fn recall(&mut self, ino: Ino) {
        let id = GrantId { term: 1, counter: 1 };
        assert!(self.0.handle_message(&ToClient::Recall { id, ino, lane: Lane::Attr, span: Span::ALL }));
    }
}

#[test]
fn grant_that_a_recall_overtakes_is_not_cached_and_its_open_is_closed() {
    for recalled in [FILE, TREE] {
        let mut harness = Harness::new();
        let sent = harness.send(FILE);
        harness.recall(recalled);
        assert_eq!(harness.deliver(), [recalled]);
        assert!(!harness.receive(sent));
        assert_eq!(harness.0.closes, [(FILE, Access::Read)]);
        assert!(harness.fetch(FILE));
    }
}

#[test]
fn grant_that_overtakes_a_release_is_not_cached() {
    let mut harness = Harness::new();
    harness.recall(FILE);
    assert!(!harness.fetch(FILE));
    (1000..9000).for_each(|other| harness.recall(Ino(other)));
    assert!(!harness.fetch(FILE), "the release counts even after the history has overflowed");
    harness.deliver();
    assert!(harness.fetch(FILE));
}

#[test]
fn only_the_response_to_a_change_is_trusted_while_the_change_runs() {
    let mut harness = Harness::new();
    assert!(harness.fetch(FILE));
    let [early, late, mut change] = [(); 3].map(|()| harness.send(FILE));
    harness.0.surrender(&mut change.0, [FILE].into_iter());
    assert_eq!((&change.0.surrendered[..], &harness.0.ended[..]), (&[FILE][..], &[FILE][..]));
    assert!(!harness.receive(early));
    assert!(harness.receive(change));
    assert_eq!(harness.deliver(), []);

    let mut removal = harness.0.request(NOW, Vec::new());
    harness.0.surrender(&mut removal, [FILE].into_iter());
    assert!(!harness.receive((removal, LeaseGrants::default())));
    assert!(!harness.receive(late));
}

#[test]
fn cache_is_emptied_when_session_or_connection_ends() {
    let ends: [fn(&mut MetadataCache); 2] =
        [|cache| cache.set_valid_until(0), |cache| cache.connected(NOW, true)];
    for end in ends {
        let mut harness = Harness::new();
        assert!(harness.fetch(FILE) && harness.0.attr(EXPIRY, FILE).is_none());
        let sent = harness.send(FILE);
        end(&mut harness.0);
        harness.0.set_valid_until(EXPIRY);
        assert_eq!((&harness.0.ended[..], harness.0.closes.len()), (&[TREE][..], 1));
        assert!(!harness.receive(sent));
    }
}

#[test]
fn inherited_settings_end_with_their_lease_and_unleased_ones_expire() {
    let mut harness = Harness::new();
    let cached = |cache: &mut MetadataCache, now| {
        let found = [MountRequest::Sharing(FILE), MountRequest::Policy(FILE)]
            .map(|query| cache.get(now, &query).is_some());
        (found, cache.space_rule(now, FILE))
    };
    harness.fetch(FILE);
    assert_eq!(cached(&mut harness.0, NOW), ([true, true], Some(SpaceRule::SessionCredit)));
    assert_eq!(cached(&mut harness.0, EXPIRY - 1), ([true, false], Some(SpaceRule::InAdvance)));
    harness.0.spend_credit(crate::limits::QUOTA_CREDIT_BYTES - 1);
    assert_eq!(cached(&mut harness.0, NOW), ([true, true], Some(SpaceRule::SessionCredit)));
    harness.0.spend_credit(1);
    assert_eq!(cached(&mut harness.0, NOW), ([true, true], Some(SpaceRule::InAdvance)));
    let overtaken = harness.send(FILE);
    harness.recall(POLICIES);
    assert!(harness.receive(overtaken));
    assert_eq!(cached(&mut harness.0, NOW), ([false, false], None));
}

#[test]
fn frequently_changed_inode_backs_off_until_stable() {
    let mut harness = Harness::new();
    for (hits, misses) in [(0, 0), (0, 4), (0, 16), (0, 64), (0, 256), (BREAK_EVEN_HITS, 256), (0, 0)] {
        assert_eq!((0..1000).position(|_| harness.fetch(FILE)), Some(misses));
        (0..hits).for_each(|_| assert!(harness.0.get(NOW, &MountRequest::Attr(FILE)).is_some()));
        harness.recall(FILE);
        harness.deliver();
    }
}

#[test]
fn unused_inodes_are_evicted_and_their_leases_released() {
    let (mut harness, mut released) = (Harness::new(), 0);
    for ino in FILE.0..FILE.0 + 2 * Sizing::local().read_leases as u64 {
        harness.fetch(Ino(ino));
        assert!(
            harness.0.get(NOW, &MountRequest::Attr(FILE)).is_some()
                && harness.0.inodes.len() <= Sizing::local().read_leases
        );
        released += harness.deliver().len();
    }
    assert_eq!(
        [released, harness.0.closes.len()],
        [2 * Sizing::local().read_leases - harness.0.inodes.len(); 2]
    );
}

#[test]
fn overlapping_extent_responses_answer_any_covered_range() {
    let mut harness = Harness::new();
    let extent = |off, len, stripe, at| Extent { off, len, source: Source::Stripe(StripeId(stripe), at) };
    let map = |extents| MountResponse::Extents(ExtentMap { size: SIZE, extents });
    let range = |off, len| MountRequest::Extents { ino: FILE, off, len };
    harness.query(&range(100, 900), &map(vec![extent(100, 900, 1, 0)]));
    harness.query(&range(300, 100), &map(vec![extent(300, 100, 2, 7)]));
    let expected = map(vec![extent(250, 50, 1, 150), extent(300, 100, 2, 7), extent(400, 600, 1, 300)]);
    assert_eq!(harness.0.get(NOW, &range(250, u64::MAX)), Some(Ok(expected)));
    assert_eq!(harness.0.get(NOW, &range(SIZE, 1)), Some(Ok(map(Vec::new()))));
    assert_eq!(harness.0.get(NOW, &range(99, 2)), None);
    harness.0.invalidate_extents(kos_types::StripeId(1));
    assert_eq!(harness.0.get(NOW, &range(250, 1)), None);
    harness.recall(FILE);
    assert_eq!(harness.0.bytes, 0);
}

#[test]
fn listing_ends_only_after_a_short_page() {
    let mut harness = Harness::new();
    let entry =
        |&cookie: &u64| Dirent { cookie, name: cookie.to_string().into_bytes(), attr: attr(Ino(cookie)) };
    let entries = |cookies: &[u64]| MountResponse::Entries(cookies.iter().map(entry).collect());
    let list = |after| MountRequest::List { dir: FILE, after, max: 2 };
    harness.query(&list(0), &entries(&[5, 7]));
    assert_eq!([5, 7].map(|after| harness.0.get(NOW, &list(after))), [Some(Ok(entries(&[7]))), None]);
    harness.query(&list(7), &entries(&[9]));
    assert_eq!(harness.0.get(NOW, &list(9)), Some(Ok(entries(&[]))));
}
