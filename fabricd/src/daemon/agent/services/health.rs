//! Periodic health checks of a running service instance.

use std::io::{self, Read as _, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use fabricd::agent_protocol::Health;
use kos_kernels::Service;

/// The interval between health checks. The shorter `PERIOD_STARTING` applies until the first check passes.
const PERIOD: Duration = Duration::from_secs(1);
const PERIOD_STARTING: Duration = Duration::from_millis(250);
/// The timeout for connecting to the instance, and for reading its response.
const PATIENCE: Duration = Duration::from_secs(5);
/// The number of consecutive failed checks after which a healthy instance counts as failing.
const MISSES_MAX: u32 = 3;
/// The maximum number of bytes read from a health check's response.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// Checks the instance repeatedly and passes its health to `note`, until `note` returns false.
pub(super) fn watch(service: &Service, note: impl Fn(Health) -> bool) {
    let (mut health, mut misses) = (Health::Starting, 0_u32);
    while note(health) {
        thread::sleep(if health == Health::Starting { PERIOD_STARTING } else { PERIOD });
        // Any I/O error counts as a failed check.
        misses = if ask(service).unwrap_or(false) { 0 } else { misses.saturating_add(1) };
        health = match (health, misses) {
            (_, 0) => Health::Healthy,
            (Health::Healthy, MISSES_MAX..) => Health::Failing,
            (same, _) => same,
        };
    }
}

fn ask(service: &Service) -> io::Result<bool> {
    let mut copy = service.connect(PATIENCE)?;
    let Some(path) = &service.health else { return Ok(true) };
    let question =
        format!("GET {path} HTTP/1.1\r\nHost: localhost:{}\r\nConnection: close\r\n\r\n", service.port);
    copy.write_all(question.as_bytes())?;
    let (until, mut answer, mut len) = (Instant::now() + PATIENCE, vec![0; ANSWER_BYTES_MAX], 0);
    // Read the whole response, because servers log an error if the client disconnects early. At the deadline,
    // evaluate what has arrived.
    while let Some(left) = until.checked_duration_since(Instant::now())
        && let Ok(read @ 1..) = copy.set_read_timeout(Some(left)).and_then(|()| copy.read(&mut answer[len..]))
    {
        len += read;
    }
    Ok(is_good(&answer[..len]))
}

/// Whether the HTTP response has a status from 200 to 399.
fn is_good(answer: &[u8]) -> bool {
    matches!(answer.strip_prefix(b"HTTP/1."), Some([_, b' ', b'2' | b'3', b'0'..=b'9', b'0'..=b'9', ..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_that_says_so_is_healthy() {
        for good in ["HTTP/1.1 200 OK\r\n", "HTTP/1.0 204", "HTTP/1.1 302 Found"] {
            assert!(is_good(good.as_bytes()), "{good}");
        }
        for bad in ["", "HTTP/1.1 2", "HTTP/1.1 503 Busy", "HTTP/1.1 404 200", "SSH-2.0 200"] {
            assert!(!is_good(bad.as_bytes()), "{bad}");
        }
    }
}
