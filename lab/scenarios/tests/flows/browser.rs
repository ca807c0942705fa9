//! Drives headless Chromium through the DevTools protocol, and runs `tartan ui` for it.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use serde_json::{Value, json};
use tartan_scenarios::{holds_within, programs};
use tempfile::TempDir;

use crate::commands::Running;
use crate::testbed::TIMEOUT;

/// Chromium reads commands from descriptor 3, and answers on 4. It refuses to run as root with its sandbox.
const CHROMIUM: &str = "exec chromium --headless --remote-debugging-pipe --user-data-dir=\"$0\" --disable-gpu --no-first-run \
                        --disable-background-networking --disable-component-update --disable-sync --no-proxy-server \
                        --hide-scrollbars $([ $(id -u) = 0 ] && echo --no-sandbox) 3<&0 4>&1 </dev/null >/dev/null 2>&1";

/// A running `tartan ui`.
pub(crate) struct Ui {
    pub(crate) url: String,
    _process: Running,
}

impl Ui {
    /// Starts `tartan ui`. `agents` holds the flags that select the agents to query.
    pub(crate) fn start(agents: &[&str]) -> Ui {
        let mut command = Command::new(programs().join("tartan"));
        let mut process =
            Running(command.args(agents).args(["ui", "--no-open"]).stdout(Stdio::piped()).spawn().unwrap());
        let url = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Ui { url, _process: process }
    }
}

pub(crate) struct Browser {
    commands: ChildStdin,
    answers: BufReader<ChildStdout>,
    session: Value,
    last_id: u64,
    /// Uncaught exceptions, and violations of the content security policy.
    pub(crate) errors: Vec<String>,
    /// The URLs that the page has requested.
    pub(crate) requests: Vec<String>,
    process: Running,
    _profile: TempDir,
}

impl Browser {
    pub(crate) fn start() -> Browser {
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command
            .args(["-c", CHROMIUM])
            .arg(profile.path())
            .env("HOME", profile.path())
            .env("TMPDIR", profile.path());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (commands, answers) =
            (process.stdin.take().unwrap(), BufReader::new(process.stdout.take().unwrap()));
        let (errors, requests, process) = (Vec::new(), Vec::new(), Running(process));
        let mut browser = Browser {
            commands,
            answers,
            session: Value::Null,
            last_id: 0,
            errors,
            requests,
            process,
            _profile: profile,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}))["targetId"].take();
        browser.session = browser.call("Target.attachToTarget", json!({"targetId": target, "flatten": true}))
            ["sessionId"]
            .take();
        for domain in ["Runtime", "Log", "Network"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        browser.resize(1280, 900);
        browser
    }

    fn send(&mut self, method: &str, params: Value) -> std::io::Result<()> {
        self.last_id += 1;
        let mut command = json!({"id": self.last_id, "method": method});
        command["params"] = params;
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }
        write!(self.commands, "{command}\0")
    }

    #[track_caller]
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.send(method, params).unwrap();
        loop {
            let mut bytes = Vec::new();
            self.answers.read_until(0, &mut bytes).unwrap();
            assert_eq!(bytes.pop(), Some(0), "Chromium has exited");
            let mut message: Value = serde_json::from_slice(&bytes).unwrap();
            let event = &message["params"];
            match message["method"].as_str() {
                Some("Runtime.exceptionThrown") => self.errors.push(event.to_string()),
                Some("Log.entryAdded") if event["entry"]["source"] == "security" => {
                    self.errors.push(event.to_string())
                }
                Some("Network.requestWillBeSent") => {
                    self.requests.push(event["request"]["url"].as_str().unwrap().into())
                }
                None if message["id"] == self.last_id => {
                    assert!(message["error"].is_null(), "{method}: {message}");
                    return message["result"].take();
                }
                _ => {}
            }
        }
    }

    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Sets the system's theme: `light` or `dark`.
    pub(crate) fn prefer(&mut self, theme: &str) {
        self.call(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": theme}]}),
        );
    }

    pub(crate) fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
    }

    /// Evaluates JavaScript, in which `all(selector)` returns the matching elements and `texts(selector)` their texts.
    #[track_caller]
    pub(crate) fn eval(&mut self, expression: &str) -> Value {
        let helpers = "const all = (selector) => [...document.querySelectorAll(selector)], \
                       texts = (selector) => all(selector).map((element) => element.textContent);";
        let expression = format!("(async () => {{ {helpers} return {expression}; }})()");
        let mut result = self.call(
            "Runtime.evaluate",
            json!({"expression": expression, "returnByValue": true, "awaitPromise": true}),
        );
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].take()
    }

    #[track_caller]
    pub(crate) fn wait_for(&mut self, condition: &str) {
        let holds = holds_within(TIMEOUT, || self.eval(&format!("Boolean({condition})")) == true);
        assert!(holds, "not true: {condition}\n{}\n{:?}", self.eval("document.body.innerText"), self.errors);
    }

    /// Clicks with the mouse on the center of an element.
    #[track_caller]
    pub(crate) fn click(&mut self, selector: &str) {
        let element = format!("all({selector:?})[0]");
        self.wait_for(&element);
        let rect = self.eval(&format!(
            "({element}.scrollIntoView({{block: 'nearest'}}), {element}.getBoundingClientRect().toJSON())"
        ));
        let center =
            |start: &str, size: &str| rect[start].as_f64().unwrap() + rect[size].as_f64().unwrap() / 2.0;
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({"type": kind, "x": center("x", "width"), "y": center("y", "height"), "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    pub(crate) fn move_mouse_away(&mut self) {
        self.call("Input.dispatchMouseEvent", json!({"type": "mouseMoved", "x": 0, "y": 0}));
    }

    /// Presses a key, such as `Enter`, `Tab`, `Escape` or a character.
    pub(crate) fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            "Escape" => (27, ""),
            character => (0, character),
        };
        for kind in ["keyDown", "keyUp"] {
            self.call(
                "Input.dispatchKeyEvent",
                json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text}),
            );
        }
    }

    pub(crate) fn screenshot(&mut self, file: &Path) {
        let image = self.call("Page.captureScreenshot", json!({}))["data"].take();
        let mut decoder = Command::new("base64");
        let mut decoder = decoder
            .arg("-d")
            .stdin(Stdio::piped())
            .stdout(std::fs::File::create(file).unwrap())
            .spawn()
            .unwrap();
        decoder.stdin.take().unwrap().write_all(image.as_str().unwrap().as_bytes()).unwrap();
        assert!(decoder.wait().unwrap().success());
    }
}

impl Drop for Browser {
    /// Asks Chromium to close, so that it stops its child processes.
    fn drop(&mut self) {
        self.session = Value::Null;
        if self.send("Browser.close", json!({})).is_ok() {
            holds_within(TIMEOUT, || !matches!(self.process.0.try_wait(), Ok(None)));
        }
    }
}
