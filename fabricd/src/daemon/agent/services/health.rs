//! Periodic health checks of a running service instance.

use std::io::{self, Read as _, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use fabricd::agent_protocol::InstanceHealth;
use kos_kernels::ServiceEndpoint;

/// The interval between health checks. The shorter `PERIOD_STARTING` applies until the first check passes.
const PERIOD: Duration = Duration::from_secs(1);
const PERIOD_STARTING: Duration = Duration::from_millis(250);
/// The timeout for connecting to the instance, and for reading its response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of consecutive failed checks after which a healthy instance counts as failing.
const MISSES_MAX: u32 = 3;
/// The maximum number of bytes read from a health check's response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Checks the instance repeatedly and passes its health to `report`, until `report` returns false.
pub(super) fn watch(service: &ServiceEndpoint, report: impl Fn(InstanceHealth) -> bool) {
    let (mut health, mut misses) = (InstanceHealth::Starting, 0_u32);
    while report(health) {
        thread::sleep(if health == InstanceHealth::Starting { PERIOD_STARTING } else { PERIOD });
        // Any I/O error counts as a failed check.
        misses = if check(service).unwrap_or(false) { 0 } else { misses.saturating_add(1) };
        health = match (health, misses) {
            (_, 0) => InstanceHealth::Healthy,
            (InstanceHealth::Healthy, MISSES_MAX..) => InstanceHealth::Failing,
            (same, _) => same,
        };
    }
}

fn check(service: &ServiceEndpoint) -> io::Result<bool> {
    let mut instance = service.connect(CHECK_TIMEOUT)?;
    let Some(path) = &service.health else { return Ok(true) };
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: localhost:{}\r\nConnection: close\r\n\r\n", service.port);
    instance.write_all(request.as_bytes())?;
    let (until, mut response, mut len) = (Instant::now() + CHECK_TIMEOUT, vec![0; RESPONSE_BYTES_MAX], 0);
    // Read the whole response, because servers log an error if the client disconnects early. At the deadline,
    // evaluate what has arrived.
    while let Some(left) = until.checked_duration_since(Instant::now())
        && let Ok(read @ 1..) =
            instance.set_read_timeout(Some(left)).and_then(|()| instance.read(&mut response[len..]))
    {
        len += read;
    }
    Ok(is_success(&response[..len]))
}

/// Whether the HTTP response has a status from 200 to 399.
fn is_success(response: &[u8]) -> bool {
    matches!(response.strip_prefix(b"HTTP/1."), Some([_, b' ', b'2' | b'3', b'0'..=b'9', b'0'..=b'9', ..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_2xx_and_3xx_are_healthy() {
        for good in ["HTTP/1.1 200 OK\r\n", "HTTP/1.0 204", "HTTP/1.1 302 Found"] {
            assert!(is_success(good.as_bytes()), "{good}");
        }
        for bad in ["", "HTTP/1.1 2", "HTTP/1.1 503 Busy", "HTTP/1.1 404 200", "SSH-2.0 200"] {
            assert!(!is_success(bad.as_bytes()), "{bad}");
        }
    }
}
