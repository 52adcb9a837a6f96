//! Periodic health checks of a running service instance.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::job::spec::Service;
use kos_kernels::ServiceEndpoint;

use crate::agent_protocol::InstanceHealth;

/// The interval between health checks. The shorter `PERIOD_STARTING` applies until the first check passes.
const PERIOD: Duration = Duration::from_secs(1);
const PERIOD_STARTING: Duration = Duration::from_millis(250);
/// How long a check may take before it is reported as overdue, so that other instances get new connections.
const OVERDUE: Duration = Duration::from_secs(5);
/// The longest time that a health check may take while the instance is starting. Such an instance may accept
/// a connection too early and never answer it.
const STARTING_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of consecutive failed checks after which a healthy instance counts as failing.
const MISSES_MAX: u32 = 3;
/// The maximum number of bytes read from a health check's response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Checks the instance repeatedly. Passes its health and any problem to `report`, until that returns false.
pub(super) fn watch(service: &ServiceEndpoint, report: impl Fn(InstanceHealth, Option<&str>) -> bool) {
    let timeout =
        Duration::from_secs(service.health_timeout_secs.unwrap_or(Service::DEFAULT.health_timeout_secs));
    let (mut health, mut misses, mut error) = (InstanceHealth::Starting, 0_u32, None::<String>);
    while report(health, error.as_deref()) {
        let (period, timeout) = match health {
            InstanceHealth::Starting => (PERIOD_STARTING, timeout.min(STARTING_TIMEOUT)),
            _ => (PERIOD, timeout),
        };
        thread::sleep(period);
        // A failing instance keeps its error, because the leader records that as the reason for stopping it.
        let overdue = match health {
            InstanceHealth::Failing => error.as_deref(),
            _ => Some("no answer yet; the replica may be busy"),
        };
        let on_overdue = || report(health, overdue);
        (misses, error) = match check(service, Instant::now() + timeout, on_overdue) {
            Ok(()) => (0, None),
            Err(e) if is_timeout(&e) => {
                (MISSES_MAX, Some(format!("no answer within {} s", timeout.as_secs())))
            }
            Err(e) => (misses.saturating_add(1), Some(format!("localhost:{}: {e}", service.port))),
        };
        health = match (health, misses) {
            (_, 0) => InstanceHealth::Healthy,
            (InstanceHealth::Healthy, MISSES_MAX..) => InstanceHealth::Failing,
            (same, _) => same,
        };
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock)
}

/// Retries `operation` after each timeout, up to the deadline `until`. The operation's argument is the
/// timeout for one try. Calls `on_overdue` after each timeout, and gives up if that returns false.
fn retry<T>(
    until: Instant,
    on_overdue: impl Fn() -> bool,
    operation: impl Fn(Duration) -> io::Result<T>,
) -> io::Result<T> {
    loop {
        let left = until.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        match operation(left.min(OVERDUE)) {
            Err(e) if is_timeout(&e) && on_overdue() => {}
            result => return result,
        }
    }
}

fn check(service: &ServiceEndpoint, until: Instant, on_overdue: impl Fn() -> bool) -> io::Result<()> {
    let mut instance = retry(until, &on_overdue, |timeout| service.connect(timeout))?;
    let Some(path) = &service.health else { return Ok(()) };
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: localhost:{}\r\nConnection: close\r\n\r\n", service.port);
    instance.write_all(request.as_bytes())?;
    retry(until, &on_overdue, |timeout| {
        instance.set_read_timeout(Some(timeout)).and_then(|()| instance.peek(&mut [0]))
    })?;
    let (until, mut response, mut len) = (Instant::now() + OVERDUE, vec![0; RESPONSE_BYTES_MAX], 0);
    // Read the whole response, because servers log an error if the client disconnects early. At the deadline,
    // evaluate what has arrived.
    while let Some(left) = until.checked_duration_since(Instant::now())
        && let Ok(read @ 1..) =
            instance.set_read_timeout(Some(left)).and_then(|()| instance.read(&mut response[len..]))
    {
        len += read;
    }
    if is_success(&response[..len]) {
        return Ok(());
    }
    let status = &response[..len.min("HTTP/1.1 200".len())];
    Err(io::Error::other(format!("the answer begins with \"{}\"", status.escape_ascii())))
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
