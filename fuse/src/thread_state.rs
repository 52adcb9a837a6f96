//! Reads the scheduling state of threads from /proc.

/// Returns the fields that follow the thread's name, which may contain any character.
pub(crate) fn stat_after_name(thread: u32) -> Option<String> {
    let stat = kos_types::procfs::read(format!("/proc/{thread}/task/{thread}/stat")).ok()?;
    Some(stat.rsplit_once(") ")?.1.to_owned())
}

/// Whether a thread sleeps uninterruptibly, as it does while it waits for a locked page or for a write-back. A
/// thread that cannot be inspected counts as blocked.
pub(crate) fn is_blocked(thread: u32) -> bool {
    stat_after_name(thread).is_none_or(|stat| stat.starts_with('D'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_thread_is_not_blocked() {
        assert!(!is_blocked(rustix::thread::gettid().as_raw_pid().cast_unsigned()));
        assert!(is_blocked(0), "there is no such thread");
    }
}
