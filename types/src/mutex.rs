//! The policy for poisoned locks: every lock ignores poisoning.
//!
//! A panic fails only the request or the background pass that caused it. If poisoning spread the panic, one bug would
//! stop every user of the lock. Code must therefore leave the guarded state valid wherever it can panic. Condition
//! variables and `RwLock`s follow the same policy with `unwrap_or_else(PoisonError::into_inner)`.

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

/// Locks a mutex even if it is poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Like [`lock`], but returns `None` if another thread holds the mutex.
pub fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}
