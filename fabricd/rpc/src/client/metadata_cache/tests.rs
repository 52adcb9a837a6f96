//! Unit tests of the metadata cache, with the leader's messages simulated step by step.

use kos_types::lease::Span;
use kos_types::{Cred, Dirent, FileKind, Sharing, Time};

use super::*;

const FILE: Ino = Ino(90);
const DIR: Ino = Ino(91);
const NOW: u64 = 5;
const END: u64 = 9;
const ID: GrantId = GrantId { term: 1, counter: 1 };

fn live() -> MetadataCache {
    let mut cache = MetadataCache::default();
    cache.connected(true);
    cache.set_valid_until(END);
    cache
}

fn attr(ino: Ino, size: u64) -> Attr {
    Attr { size, ..Attr::new(ino, FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time::default()) }
}

/// Looks up a key, and returns true on a hit. On a miss, passes `response` to the cache as if the leader had
/// sent it.
fn query(cache: &mut MetadataCache, (ino, key): (Ino, MetadataCacheKey), response: MountResponse) -> bool {
    let found = cache.get(NOW, ino, &key);
    if found.is_none() {
        cache.insert(NOW, cache.grant_counter(), (ino, key), &Ok(response.clone()));
    }
    found.inspect(|found| assert_eq!(*found, Ok(response))).is_some()
}

fn stat(cache: &mut MetadataCache, ino: Ino, size: u64) -> bool {
    query(cache, (ino, MetadataCacheKey::Attr), MountResponse::Attr(attr(ino, size)))
}

/// Grants every pending lease request, and returns how many there were. The callback receives each requested
/// lease and returns the lease to grant.
fn grant_as(cache: &mut MetadataCache, grant: impl Fn(LeaseSpec) -> LeaseSpec) -> usize {
    let mut count = 0;
    for message in std::mem::take(&mut cache.outbox) {
        if let ToLeader::Acquire { request, wants } = message {
            assert!(cache.handle_message(&ToClient::Granted {
                request,
                id: ID,
                grants: vec![grant(wants[0])]
            }));
            count += 1;
        }
    }
    count
}

fn grant(cache: &mut MetadataCache) -> usize {
    grant_as(cache, |want| LeaseSpec::attr(want.ino, Mode::Shared))
}

fn recall(cache: &mut MetadataCache, ino: Ino) {
    assert!(cache.handle_message(&ToClient::Recall { id: ID, ino, lane: Lane::Attr, span: Span::ALL }));
}

fn warm(cache: &mut MetadataCache, mut is_cached: impl FnMut(&mut MetadataCache) -> bool) {
    let is_warm = (0..=2 * MISSES_MAX).any(|_| {
        grant(cache);
        is_cached(cache)
    });
    assert!(is_warm);
}

#[test]
fn response_is_cached_only_if_lease_predates_request() {
    let mut cache = live();
    assert!(!stat(&mut cache, FILE, 1) && cache.outbox.is_empty(), "one miss requests no lease");
    assert!(!stat(&mut cache, FILE, 1));
    let late = |cache: &mut MetadataCache, asked| {
        cache.insert(NOW, asked, (FILE, MetadataCacheKey::Attr), &Ok(MountResponse::Attr(attr(FILE, 0))));
    };
    let before = cache.grant_counter();
    assert_eq!(grant(&mut cache), 1);
    late(&mut cache, before);
    assert!(!stat(&mut cache, FILE, 1) && stat(&mut cache, FILE, 1));
    let under_first = cache.grant_counter();
    recall(&mut cache, FILE);
    assert_eq!(cache.outbox, [release(FILE), ToLeader::Ack { recall: ID, seq: 0 }]);
    warm(&mut cache, |cache| stat(cache, FILE, 2));
    late(&mut cache, under_first);
    assert!(stat(&mut cache, FILE, 2));
}

#[test]
fn cache_is_emptied_when_session_or_connection_ends() {
    let ends: [fn(&mut MetadataCache); 4] = [
        MetadataCache::disable,
        |cache| cache.set_valid_until(0),
        |cache| cache.connected(true),
        |cache| recall(cache, TREE),
    ];
    for end in ends {
        let mut cache = live();
        warm(&mut cache, |cache| stat(cache, FILE, 1));
        assert!(cache.defer_close(NOW, FILE));
        assert_eq!(cache.attr(END, FILE), None);
        end(&mut cache);
        cache.set_valid_until(END);
        assert_eq!((cache.attr(NOW, FILE), &cache.closable[..]), (None, &[FILE][..]));
    }
}

#[test]
fn leader_without_read_leases_disables_cache() {
    let mut cache = live();
    let mut asked = 0;
    for _ in 0..10 {
        assert!(!stat(&mut cache, FILE, 1) && !stat(&mut cache, DIR, 1));
        asked += grant_as(&mut cache, |want| want);
    }
    assert_eq!(asked, 1);
}

#[test]
fn listings_and_policies_need_all_related_leases() {
    let mut cache = live();
    let list = |cache: &mut MetadataCache, size| {
        let entries = vec![Dirent { cookie: 3, name: b"file".into(), attr: attr(FILE, size) }];
        query(cache, (DIR, MetadataCacheKey::List { after: 0, max: 9 }), MountResponse::Entries(entries))
    };
    warm(&mut cache, |cache| list(cache, 1));
    recall(&mut cache, FILE);
    assert!(!list(&mut cache, 2));
    let sharing = |cache: &mut MetadataCache| {
        query(cache, (FILE, MetadataCacheKey::Sharing), MountResponse::Sharing(Sharing::default()))
    };
    for changed in [POLICIES, FILE] {
        warm(&mut cache, sharing);
        recall(&mut cache, changed);
        assert!(!sharing(&mut cache));
    }
}

#[test]
fn frequently_changed_inode_backs_off_until_stable() {
    let (mut cache, mut granted) = (live(), 0);
    for size in 0..1000 {
        for _ in 0..3 {
            stat(&mut cache, FILE, size);
            granted += grant(&mut cache);
        }
        recall(&mut cache, FILE);
    }
    assert!((1..20).contains(&granted), "{granted}");
    warm(&mut cache, |cache| stat(cache, FILE, 0));
    assert!((0..BREAK_EVEN_HITS).all(|_| stat(&mut cache, FILE, 0)));
    recall(&mut cache, FILE);
    (0..MISSES_MIN).for_each(|_| assert!(!stat(&mut cache, FILE, 1)));
    assert_eq!(grant(&mut cache), 1);
}

#[test]
fn unused_inodes_are_evicted_and_their_leases_released() {
    let mut cache = live();
    warm(&mut cache, |cache| stat(cache, FILE, 1));
    let mut at_leader = 1;
    for ino in (100..).take(3 * READ_LEASES_MAX).map(Ino) {
        (0..MISSES_MIN).for_each(|_| _ = stat(&mut cache, ino, 1));
        at_leader -=
            cache.outbox.iter().filter(|message| matches!(message, ToLeader::Release { .. })).count();
        at_leader += grant(&mut cache);
        assert!(at_leader <= READ_LEASES_MAX && stat(&mut cache, FILE, 1));
    }
    assert_eq!((cache.inodes.len(), at_leader), (READ_LEASES_MAX, READ_LEASES_MAX));
    for nth in 0..2000_u32 {
        query(
            &mut cache,
            (FILE, MetadataCacheKey::Xattr(nth.to_le_bytes().into())),
            MountResponse::Bytes(vec![0; 64 << 10]),
        );
        assert!(cache.bytes <= METADATA_CACHE_BYTES_MAX);
    }
    assert_eq!(cache.bytes, cache.inodes.values().map(|inode| inode.bytes).sum());
}

#[test]
fn inherited_sharing_stays_cached_across_directory_changes() {
    let mut cache = live();
    let key = MetadataCacheKey::sharing_in(DIR).expect("the directory is cacheable");
    let sharing =
        |cache: &mut MetadataCache| query(cache, key.clone(), MountResponse::Sharing(Sharing::default()));
    warm(&mut cache, sharing);
    recall(&mut cache, DIR);
    assert!(sharing(&mut cache));
    recall(&mut cache, POLICIES);
    assert!(!sharing(&mut cache));
}
