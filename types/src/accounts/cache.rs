//! Runs slow lookups in threads of their own, and remembers the answers.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::lock;

/// How long an answer is used. Afterwards, it is used only while a new lookup is slow or fails.
const FOUND_TTL: Duration = Duration::from_secs(30);
/// The same for the answer that there is no such entry, and for a failure.
const MISSING_TTL: Duration = Duration::from_secs(2);
const ENTRIES_MAX: usize = 16_384;
/// The most lookups that run at once. A name service that hangs keeps their threads.
const RUNNING_MAX: usize = 16;

struct Entry<V> {
    answer: Option<Result<Option<V>, String>>,
    expires: Instant,
    /// When the running lookup began.
    began: Option<Instant>,
}

struct CacheState<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    running: usize,
}

pub(super) struct LookupCache<K, V> {
    look_up: fn(&K) -> io::Result<Option<V>>,
    state: Mutex<CacheState<K, V>>,
    answered: Condvar,
}

impl<K: Ord + Clone + Send, V: Clone + Send> LookupCache<K, V> {
    pub(super) const fn new(look_up: fn(&K) -> io::Result<Option<V>>) -> Self {
        let state = Mutex::new(CacheState { entries: BTreeMap::new(), running: 0 });
        Self { look_up, state, answered: Condvar::new() }
    }

    /// Returns the answer for `key`. Waits until the oldest running lookup has taken `wait`, so that a name service which
    /// hangs delays a long list only once.
    pub(super) fn get(&'static self, key: &K, wait: Duration) -> io::Result<Option<V>> {
        let (mut state, now) = (lock(&self.state), Instant::now());
        let is_due = state.entries.get(key).is_none_or(|entry| entry.began.is_none() && entry.expires <= now);
        if is_due && state.running < RUNNING_MAX {
            if state.entries.len() >= ENTRIES_MAX {
                state.entries.retain(|_, entry| entry.began.is_some());
            }
            let own = key.clone();
            thread::Builder::new().name("name-service".into()).spawn(move || self.refresh(&own))?;
            state.running += 1;
            let unknown = Entry { answer: None, expires: now, began: None };
            state.entries.entry(key.clone()).or_insert(unknown).began = Some(now);
        }
        let is_running =
            |state: &mut CacheState<K, V>| state.entries.get(key).is_some_and(|entry| entry.began.is_some());
        if is_running(&mut state) {
            let oldest = state.entries.values().filter_map(|entry| entry.began).min().unwrap_or(now);
            let waited =
                self.answered.wait_timeout_while(state, wait.saturating_sub(now - oldest), is_running);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        match state.entries.get(key).and_then(|entry| entry.answer.clone()) {
            Some(answer) => answer.map_err(|why| io::Error::other(format!("the name service failed: {why}"))),
            None => Err(io::Error::new(io::ErrorKind::TimedOut, "the name service does not answer")),
        }
    }

    fn refresh(&self, key: &K) {
        let found = (self.look_up)(key);
        let is_certain = found.is_ok();
        let answer = found
            .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(e.to_string()) });
        let mut state = lock(&self.state);
        state.running -= 1;
        if let Some(entry) = state.entries.get_mut(key) {
            let ttl = if matches!(answer, Ok(Some(_))) { FOUND_TTL } else { MISSING_TTL };
            (entry.began, entry.expires) = (None, Instant::now() + ttl);
            if is_certain || !matches!(entry.answer, Some(Ok(_))) {
                entry.answer = Some(answer);
            }
        }
        self.answered.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    const LONG: Duration = Duration::from_mins(1);

    #[test]
    fn service_that_hangs_holds_few_threads_and_no_caller() {
        static GATE: Mutex<()> = Mutex::new(());
        static CACHE: LookupCache<usize, usize> = LookupCache::new(|&key| {
            drop(lock(&GATE));
            Ok(Some(key))
        });
        let closed = lock(&GATE);
        for key in 0..1000 {
            let error = CACHE.get(&key, Duration::from_millis(50)).expect_err("hangs");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
        assert_eq!(lock(&CACHE.state).running, RUNNING_MAX);
        drop(closed);
        assert_eq!(CACHE.get(&3, LONG).expect("answers"), Some(3));
    }

    #[test]
    fn unavailable_entry_stays_known_but_a_deleted_entry_does_not() {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        static CACHE: LookupCache<u32, u32> =
            LookupCache::new(|_| match CALLS.fetch_add(1, Ordering::SeqCst) {
                1 => Ok(Some(7)),
                0 | 2 => Err(io::ErrorKind::NotFound.into()),
                _ => Ok(None),
            });
        let answers = [(); 4].map(|()| {
            lock(&CACHE.state).entries.values_mut().for_each(|entry| entry.expires = Instant::now());
            CACHE.get(&1, LONG).expect("answers")
        });
        assert_eq!(answers, [None, Some(7), Some(7), None]);
    }

    #[test]
    fn answer_is_reused_and_outlasts_a_failure() {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        static CACHE: LookupCache<u32, u32> =
            LookupCache::new(|_| match CALLS.fetch_add(1, Ordering::SeqCst) {
                0 => Ok(Some(7)),
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            });
        let get = |key| (CACHE.get(&key, LONG).ok(), CALLS.load(Ordering::SeqCst));
        assert_eq!([get(1), get(1)], [(Some(Some(7)), 1); 2]);
        lock(&CACHE.state).entries.values_mut().for_each(|entry| entry.expires = Instant::now());
        assert_eq!([get(1), get(2)], [(Some(Some(7)), 2), (None, 3)]);
    }
}
