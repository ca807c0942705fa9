//! Packet capture with tcpdump, as text.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

/// A running tcpdump process, which is killed on drop.
pub struct Capture {
    tcpdump: Child,
    text: Arc<Mutex<String>>,
    /// The thread that collects tcpdump's output. `None` after it has been joined.
    thread: Option<JoinHandle<()>>,
}

impl Capture {
    /// Starts tcpdump on `eth0` in the named network namespace, with the additional arguments `more`. Returns once tcpdump is
    /// listening, so that no later packet is missed.
    #[track_caller]
    pub fn start(netns: &str, more: &[&str]) -> Capture {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", netns, "tcpdump", "-lnn", "--immediate-mode", "-i", "eth0"]);
        command.args(more);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut tcpdump = command.spawn().expect("iproute2 should be installed");
        let told = BufReader::new(tcpdump.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
        let printed = BufReader::new(tcpdump.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        let text = Arc::<Mutex<String>>::default();
        let shared = text.clone();
        let thread = thread::spawn(move || {
            for line in printed {
                *shared.lock().expect("the mutex should not be poisoned") += &(line + "\n");
            }
        });
        let capture = Capture { tcpdump, text, thread: Some(thread) };
        let mut before = Vec::new();
        for line in told {
            if line.contains("listening on") {
                return capture;
            }
            before.push(line);
        }
        panic!("tcpdump does not listen: {before:?}");
    }

    /// Returns tcpdump's output so far.
    pub fn text(&self) -> String {
        self.text.lock().expect("the mutex should not be poisoned").clone()
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        // Ignore errors: tcpdump may have exited already.
        let _ = self.tcpdump.kill();
        let _ = self.tcpdump.wait();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
