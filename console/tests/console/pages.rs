//! Tests that fetch the pages of a real node with a plain HTTP client.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kos_tests::{Daemon, binary, wait_for};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(60);
const PAGES: [&str; 5] = ["/", "/storage", "/jobs", "/nodes", "/sched"];
/// The largest acceptable size of a page.
const PAGE_BYTES_MAX: usize = 50_000;

/// A running node, and a `kos-serve` process that serves its mount.
struct Console {
    node: Daemon,
    server: Child,
    addr: String,
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

struct RawHttpResponse {
    status: u16,
    head: String,
    body: String,
}

impl Console {
    fn start() -> Self {
        crate::node::isolate();
        let node = Daemon::start();
        let root = node.mount().parent().expect("a directory").to_owned();
        fs::set_permissions(root, Permissions::from_mode(0o755)).expect("chmod");
        let mut command = Command::new(binary("kos-serve"));
        command.arg("--mount").arg(node.mount()).args(["--web", "127.0.0.1:0"]).stdout(Stdio::piped());
        let mut server = command.spawn().expect("kos-serve");
        let mut line = String::new();
        BufReader::new(server.stdout.take().expect("stdout")).read_line(&mut line).expect("a line");
        let addr = line.strip_prefix("http://").and_then(|rest| rest.split('/').next()).unwrap_or_default();
        Self { node, addr: addr.to_owned(), server }
    }

    fn request(&self, request: &str) -> RawHttpResponse {
        let mut stream = TcpStream::connect(&self.addr).expect("connects");
        stream.set_read_timeout(Some(DEADLINE)).expect("a deadline");
        stream.write_all(request.as_bytes()).expect("asks");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("an answer in UTF-8");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        RawHttpResponse { status, head: head.to_lowercase(), body: body.to_owned() }
    }

    fn get(&self, path: &str) -> RawHttpResponse {
        self.request(&format!("GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", self.addr))
    }

    /// Fetches a page, and asserts that the request succeeds and that the page is within the size limit.
    fn page(&self, path: &str) -> String {
        let RawHttpResponse { status, body, .. } = self.get(path);
        assert_eq!(status, 200, "{path}: {body}");
        assert!(body.len() < PAGE_BYTES_MAX, "{path} has {} bytes", body.len());
        body
    }

    fn json(&self, path: &str) -> Value {
        let RawHttpResponse { status, head, body } = self.get(path);
        assert!(status == 200 && head.contains("content-type: application/json"), "{path}: {head}\n{body}");
        serde_json::from_str(&body).expect("json")
    }

    /// Submits a job file and returns the job ID.
    fn submit_job(&self, name: &str, text: &str) -> u64 {
        fs::write(self.node.mount().join("jobs").join(name), text).expect("drops");
        let job = fs::read_link(self.node.mount().join("jobs/by-name").join(name)).expect("job accepted");
        job.file_name().and_then(|id| id.to_str()?.parse().ok()).expect("a number")
    }

    fn await_end(&self, id: u64) {
        fs::read(self.node.mount().join(format!("jobs/{id}/wait"))).expect("process exit");
    }
}

#[test]
fn pages_show_only_public_data_and_escape_text() {
    let console = Console::start();
    let nasty = "<script>alert(1)<b title=\"x\">&'";
    let failed = console.submit_job(
        nasty,
        "#!/bin/sh\n#KOS --readers=all\nprintf '\\033[31m<img src=x onerror=y>\\033[0m & so on\\n'; echo '</pre><i>' >&2; exit 7\n",
    );
    let array = console.submit_job("sweep", "#!/bin/sh\n#KOS --array=6-8\n[ \"$KOS_TASK\" != 7 ]\n");
    let never = console.submit_job("giant", "#!/bin/sh\n#KOS --cpus=4000\ntrue\n");
    let result =
        console.submit_job("result", "#!/bin/sh\n#KOS --readers=all\necho words > \"$KOS_RESULT/<u>.txt\"\n");
    let private = console.node.mount().join("mem/private");
    fs::write(&private, "#!/bin/sh\necho secret words\n").expect("writes");
    fs::set_permissions(&private, Permissions::from_mode(0o700)).expect("chmod");
    fs::rename(&private, console.node.mount().join("jobs/hidden")).expect("drops");
    let hidden = result + 1;
    [failed, array, result, hidden].into_iter().for_each(|id| console.await_end(id));
    wait_for("a reason", || console.page("/jobs").contains("cannot run:"));

    let text = "&#60;script&#62;alert(1)&#60;b title=&#34;x&#34;&#62;&#38;&#39;";
    for path in PAGES.into_iter().chain(["/jobs?name=SCRIPT", &format!("/jobs/{failed}")]) {
        let page = console.page(path);
        assert!(
            !page.contains("<script>alert") && !page.contains("<b title=") && !page.contains("<img"),
            "{page}"
        );
        assert!(!page.contains("hidden</a>") && !page.contains("secret"), "{page}");
    }
    let jobs = console.page("/jobs");
    assert!(jobs.contains(text) && jobs.contains("sweep") && jobs.contains("2 of 3"), "{jobs}");
    assert!(jobs.contains("0 jobs running, 1 queued."), "{jobs}");
    let only = console.page("/jobs?state=failed&user=root&name=swe");
    assert!(only.contains("sweep") && !only.contains("giant") && !only.contains(text), "{only}");
    assert!(console.page("/jobs?user=nobody").contains("No matching jobs"));

    let page = console.page(&format!("/jobs/{failed}"));
    for part in [
        text,
        ">\n&#60;img src=x onerror=y&#62; &#38; so on\n",
        "&#60;/pre&#62;&#60;i&#62;",
        "failed with exit status 7 on ",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    assert!(!page.contains('\u{1b}'), "{page}");
    let page = console.page(&format!("/jobs/{array}"));
    assert!(page.contains("2 of 3 done, 0 running, 1 failed") && page.contains("Task #7: failed"), "{page}");
    assert!(console.page(&format!("/jobs/{result}")).contains("&#60;u&#62;.txt"));
    assert!(console.page(&format!("/jobs/{never}")).contains("no node is large enough"));
    assert_eq!(console.get(&format!("/jobs/{hidden}")).status, 403);
    assert_eq!(console.get(&format!("/jobs/{hidden}/search?stream=stdout&text=secret")).status, 403);
    assert_eq!(console.get(&format!("/jobs?name={failed}")).status, 303);
    for path in ["/jobs/999", "/jobs/a", "/jobs/..%2F..%2Fsys", "/none", "/jobs/1/stdout"] {
        assert_eq!(console.get(path).status, 404, "{path}");
    }

    let found = console.json("/api/jobs?state=failed");
    let ids: Vec<_> = found["jobs"].as_array().expect("jobs").iter().map(|job| job["id"].as_u64()).collect();
    assert_eq!((ids, &found["next"]), (vec![Some(array), Some(failed)], &Value::Null));
    assert_eq!((&found["jobs"][1]["exit"], &found["jobs"][1]["user"]), (&7.into(), &"root".into()));
    assert_eq!(console.json("/api/status")["health"], "ok");
    let nodes = console.json("/api/nodes");
    assert!(nodes[0]["state"] == "up" && nodes[0]["memory_bytes_total"].as_u64() > Some(0), "{nodes}");
    let metrics = console.get("/metrics").body;
    assert!(metrics.contains("# TYPE kos_stripes_lost gauge\nkos_stripes_lost 0\n"), "{metrics}");
}

#[test]
fn foreign_hosts_and_anonymous_changes_are_rejected() {
    let mut console = Console::start();
    let request = |line: &str, more: &str| {
        console.request(&format!("{line} HTTP/1.1\r\nConnection: close\r\n{more}\r\n"))
    };
    for more in [
        "",
        "Host: evil.example\r\n",
        "Host: localhost.evil.example:7670\r\n",
        "Host: localhost\r\nOrigin: http://evil.example\r\n",
        "Host: localhost\r\nOrigin: null\r\n",
    ] {
        for path in PAGES.into_iter().chain(["/api/jobs", "/metrics", "/console.js"]) {
            let response = request(&format!("GET {path}"), more);
            assert!(
                (400..=403).contains(&response.status) && response.body.len() < 300,
                "{path} {more}: {}",
                response.body
            );
        }
    }
    let response = request("GET /", "Host: localhost\r\nOrigin: http://localhost\r\n");
    assert!(response.status == 200 && response.head.contains("content-security-policy: default-src 'none'"));
    for method in ["POST", "PUT", "DELETE"] {
        assert_eq!(
            request(&format!("{method} /jobs"), "Host: localhost\r\nContent-Length: 0\r\n").status,
            405
        );
    }
    let status = fs::read_to_string(format!("/proc/{}/status", console.server.id())).expect("status");
    assert!(
        status.contains("Uid:\t65534\t65534\t65534\t65534\n")
            && status.contains("CapPrm:\t0000000000000000\n")
    );

    // Submit more jobs than fit on one page. To make the page as large as possible, fill their names with
    // characters that need HTML escaping.
    for n in 0..60 {
        console.submit_job(&format!("{n}{}", "<&".repeat(100)), "#!/bin/sh\n#KOS --cpus=4000\ntrue\n");
    }
    // Poll, because the console may briefly serve a cached job list.
    wait_for("all jobs", || console.page("/jobs").contains("running, 60 queued"));
    let first = console.page("/jobs");
    let next =
        first.split_once("href=\"/jobs?after=").and_then(|(_, rest)| rest.split('"').next()).expect("more");
    let second = console.page(&format!("/jobs?after={next}"));
    let rows = |page: &str| page.matches("class=\"name\"").count();
    assert_eq!((rows(&first), rows(&second), second.contains("Older jobs")), (50, 10, false));

    console.node.stop();
    for path in PAGES.into_iter().chain(["/api/jobs"]) {
        wait_for("process exit", || console.get(path).status == 503);
    }
    assert!(console.get("/").body.contains("sudo kos up"));
    console.node.spawn();
    assert!(console.page("/jobs").contains("class=\"name\""));
}
