//! Asks a copy of a service whether it is healthy, for as long as it runs.

use std::io::{self, Read as _, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use fabricd::agent_protocol::Health;
use kos_kernels::Service;

/// Between two questions, and before the first answer.
const PERIOD: Duration = Duration::from_secs(1);
const PERIOD_STARTING: Duration = Duration::from_millis(250);
/// For an answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// Questions in a row without a good answer, after which it is not healthy.
const MISSES_MAX: u32 = 3;
/// What is read of an answer.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// `note` is told after each question, and says whether to go on.
pub(super) fn watch(service: &Service, note: impl Fn(Health) -> bool) {
    let (mut health, mut misses) = (Health::Starting, 0_u32);
    while note(health) {
        thread::sleep(if health == Health::Starting { PERIOD_STARTING } else { PERIOD });
        // Whatever went wrong is a miss.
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
    // To its end: a server complains of who leaves sooner. What has come by the deadline counts.
    while let Some(left) = until.checked_duration_since(Instant::now())
        && let Ok(read @ 1..) = copy.set_read_timeout(Some(left)).and_then(|()| copy.read(&mut answer[len..]))
    {
        len += read;
    }
    Ok(is_good(&answer[..len]))
}

/// A status from 200 to 399.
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
