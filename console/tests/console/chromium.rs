//! Drives a headless Chromium through the DevTools protocol over two pipes. Set `KOS_PICTURES=DIR` to save
//! screenshots in `DIR`.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use kos_tests::wait_for;
use serde_json::{Value, json};

const DEADLINE: Duration = Duration::from_secs(120);
const START: &str = "exec chromium --headless --no-sandbox --disable-gpu --hide-scrollbars --no-proxy-server --disable-background-networking \
    --disable-component-update --no-first-run --remote-debugging-pipe --user-data-dir=\"$1\" 3<&0 4>&1 </dev/null >/dev/null 2>&1";

pub(crate) struct Chromium {
    child: Child,
    messages: Receiver<Value>,
    session: Value,
    count: u64,
    /// The messages of the JavaScript dialogs that pages opened. Every dialog is accepted automatically.
    pub(crate) dialogs: VecDeque<String>,
    /// How long each dialog stays open.
    pub(crate) dialog_delay: Duration,
    /// JavaScript exceptions and Content Security Policy violations.
    pub(crate) faults: Vec<String>,
}

impl Chromium {
    pub(crate) fn start(profile: &Path) -> Self {
        let mut command = Command::new("sh");
        command
            .args(["-c", START, "sh"])
            .arg(profile)
            .env("HOME", profile)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().expect("chromium");
        let ((sender, messages), output) =
            (channel(), BufReader::new(child.stdout.take().expect("the output")));
        std::thread::spawn(move || {
            output
                .split(0)
                .map_while(Result::ok)
                .try_for_each(|bytes| sender.send(serde_json::from_slice(&bytes).expect("json")))
        });
        let mut browser = Self {
            child,
            messages,
            session: Value::Null,
            count: 0,
            dialogs: VecDeque::new(),
            dialog_delay: Duration::ZERO,
            faults: Vec::new(),
        };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }))["targetId"].take();
        browser.session = browser
            .call("Target.attachToTarget", json!({ "targetId": target, "flatten": true }))["sessionId"]
            .take();
        for part in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{part}.enable"), json!({}));
        }
        browser.screen(1280, "light");
        browser
    }

    fn send(&mut self, method: &str, params: Value) -> u64 {
        self.count += 1;
        let mut message = json!({ "id": self.count, "method": method });
        message["params"] = params;
        if !self.session.is_null() {
            message["sessionId"] = self.session.clone();
        }
        self.child
            .stdin
            .as_mut()
            .expect("stdin pipe")
            .write_all(format!("{message}\0").as_bytes())
            .expect("write to stdin");
        self.count
    }

    fn try_call(&mut self, method: &str, params: Value) -> Value {
        let id = self.send(method, params);
        loop {
            let message = self.messages.recv_timeout(DEADLINE).unwrap_or_else(|e| panic!("{method}: {e}"));
            let params = &message["params"];
            match message["method"].as_str() {
                None if message["id"] == id => return message,
                Some("Page.javascriptDialogOpening") => {
                    self.dialogs.push_back(params["message"].as_str().unwrap_or_default().to_owned());
                    std::thread::sleep(self.dialog_delay);
                    self.send("Page.handleJavaScriptDialog", json!({ "accept": true }));
                }
                Some("Runtime.exceptionThrown") => self.faults.push(params.to_string()),
                Some("Log.entryAdded") if params["entry"]["source"] == "security" => {
                    self.faults.push(params.to_string())
                }
                _ => {}
            }
        }
    }

    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        let mut response = self.try_call(method, params);
        assert!(response["error"].is_null(), "{method}: {response}");
        response["result"].take()
    }

    /// Evaluates a JavaScript expression. Returns null while the browser is navigating between pages.
    pub(crate) fn evaluate(&mut self, script: &str) -> Value {
        self.try_call("Runtime.evaluate", json!({ "expression": script, "returnByValue": true }))["result"]["result"]["value"].take()
    }

    pub(crate) fn wait_until(&mut self, script: &str) {
        wait_for(script, || {
            self.evaluate(&format!("document.readyState == 'complete' && !!({script})")) == true
        });
    }

    pub(crate) fn wait_for_text(&mut self, words: &str) {
        self.wait_until(&format!("document.body.innerText.includes({})", json!(words)));
    }

    pub(crate) fn text(&mut self) -> String {
        self.evaluate("document.body.innerText").as_str().expect("the page's text").to_owned()
    }

    pub(crate) fn open(&mut self, address: &str) {
        self.evaluate("window.isOld = true");
        self.call("Page.navigate", json!({ "url": address }));
        self.wait_until("!window.isOld");
    }

    pub(crate) fn screen(&mut self, width: u32, colours: &str) {
        let metrics = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", metrics);
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": [{ "name": "prefers-color-scheme", "value": colours }] }),
        );
    }

    /// Clicks the link or button whose label starts with the given text.
    pub(crate) fn click(&mut self, words: &str) {
        let it = format!(
            "[...document.querySelectorAll('a, button')].find(one => one.innerText.startsWith({}))",
            json!(words)
        );
        self.wait_until(&it);
        self.evaluate(&format!("{it}.scrollIntoView({{ block: 'center' }})"));
        let middle =
            format!("(box => [box.x + box.width / 2, box.y + box.height / 2])({it}.getBoundingClientRect())");
        let at = self.evaluate(&middle);
        for kind in ["mousePressed", "mouseReleased"] {
            self.call(
                "Input.dispatchMouseEvent",
                json!({ "type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1 }),
            );
        }
    }

    /// Types the given keys. A newline stands for Enter.
    pub(crate) fn press(&mut self, keys: &str) {
        for key in keys.chars() {
            let (name, text, code) = if key == '\n' {
                ("Enter".into(), "\r".into(), 13)
            } else {
                (key.to_string(), key.to_string(), 0)
            };
            self.call(
                "Input.dispatchKeyEvent",
                json!({ "type": "keyDown", "key": name, "text": text, "windowsVirtualKeyCode": code }),
            );
        }
    }

    /// Checks that the page does not overflow horizontally, and saves a screenshot if `KOS_PICTURES` is set.
    pub(crate) fn check_layout(&mut self, name: &str) {
        self.wait_until("document.documentElement.scrollWidth <= innerWidth");
        let Some(dir) = std::env::var_os("KOS_PICTURES") else { return };
        let picture = self.call("Page.captureScreenshot", json!({ "captureBeyondViewport": true }));
        let file = std::fs::File::create(Path::new(&dir).join(format!("{name}.png"))).expect("a file");
        let mut decode =
            Command::new("base64").arg("-d").stdin(Stdio::piped()).stdout(file).spawn().expect("base64");
        decode
            .stdin
            .take()
            .expect("its input")
            .write_all(picture["data"].as_str().expect("a picture").as_bytes())
            .expect("writes");
        assert!(decode.wait().expect("process exit").success());
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        // Closing the pipe makes Chromium exit together with its child processes.
        drop(self.child.stdin.take());
        while self.messages.recv_timeout(DEADLINE).is_ok() {}
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
