//! Helpers for one network namespace of a lab: a pod, a node, the underlay bridge (`wire`) or the outside host.

use std::io::Write;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tartan_kernel::{PacketSocket, netns};
use tartan_model::{Family, Mac};
use tartan_scenarios::{Run, inside};

/// How long a packet that was sent may take to arrive.
pub(crate) const MAX_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) netns: PathBuf,
    pub(crate) addresses: Vec<IpAddr>,
}

/// A TCP or UDP conntrack entry.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// The original source and destination, followed by the reply's source and destination.
    pub(crate) addresses: Vec<IpAddr>,
    /// The original destination and source ports.
    pub(crate) ports: [u16; 2],
    /// The TCP state, or `None` for UDP.
    pub(crate) state: Option<String>,
    pub(crate) is_replied: bool,
    pub(crate) is_assured: bool,
    /// Time until the entry expires, in seconds.
    pub(crate) timeout: u32,
    pub(crate) age: u32,
}

impl Entry {
    /// Reads a line of `/proc/net/nf_conntrack`.
    fn parse(line: &str) -> Option<Entry> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let value = |name: &str| words.iter().find_map(|word| word.strip_prefix(name));
        let address = |word: &&str| word.strip_prefix("src=").or(word.strip_prefix("dst="))?.parse().ok();
        Some(Entry {
            addresses: words.iter().filter_map(address).collect(),
            ports: [value("dport=")?.parse().unwrap(), value("sport=")?.parse().unwrap()],
            state: (words[2] == "tcp").then(|| words[5].into()),
            is_replied: !words.contains(&"[UNREPLIED]"),
            is_assured: words.contains(&"[ASSURED]"),
            timeout: words[4].parse().unwrap(),
            age: value("delta-time=").map_or(0, |age| age.parse().unwrap()),
        })
    }
}

/// A packet socket that captures the frames of a link.
pub(crate) struct Tap(pub(crate) PacketSocket);

impl Host {
    pub(crate) fn address(&self, family: Family) -> IpAddr {
        *self
            .addresses
            .iter()
            .find(|address| Family::of(**address) == family)
            .expect("an address of this family")
    }

    /// Runs a shell script, which must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        self.run_with(script, "")
    }

    #[track_caller]
    pub(crate) fn run_with(&self, script: &str, input: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = inside(&self.netns, || command.spawn()).unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let run = Run::from(child.wait_with_output().unwrap());
        assert_eq!(run.code, 0, "{script} on {}: {run:?}", self.name);
        run.stdout
    }

    /// Replaces the table `other` of an nftables family.
    #[track_caller]
    pub(crate) fn set_rules(&self, family: &str, body: &str) {
        let table = format!("table {family} other");
        self.run_with("nft -f -", &format!("{table}\ndelete {table}\n{table} {{\n{body}\n}}\n"));
    }

    pub(crate) fn sysctl(&self, name: &str) -> String {
        self.run(&format!("cat /proc/sys/net/{name}")).trim().into()
    }

    /// Returns protocol counters by the names that `nstat` gives them.
    pub(crate) fn counters<const N: usize>(&self, names: [&str; N]) -> [u64; N] {
        let output = self.run(&format!("nstat -asz {}", names.join(" ")));
        let words: Vec<&str> = output.split_whitespace().collect();
        names.map(|name| words[words.iter().position(|word| *word == name).unwrap() + 1].parse().unwrap())
    }

    pub(crate) fn conntrack_entries(&self) -> Vec<Entry> {
        let table = inside(&self.netns, || std::fs::read_to_string("/proc/thread-self/net/nf_conntrack"));
        table.unwrap().lines().filter_map(Entry::parse).collect()
    }

    /// Returns the JSON output of `ip link show` for a link, including its counters.
    pub(crate) fn link(&self, name: &str) -> Value {
        serde_json::from_str::<Value>(&self.run(&format!("ip -s -j link show {name}"))).unwrap()[0].take()
    }

    pub(crate) fn mac(&self, link: &str) -> [u8; 6] {
        self.link(link)["address"].as_str().unwrap().parse::<Mac>().unwrap().bytes()
    }

    pub(crate) fn tap(&self, link: &str) -> Tap {
        let netns = netns::open(&self.netns).unwrap();
        Tap(PacketSocket::open_in(netns.as_fd(), &link.parse().unwrap()).unwrap())
    }
}

impl Tap {
    /// Returns the captured frames that contain `text`.
    pub(crate) fn frames_with(&self, text: &[u8]) -> Vec<Vec<u8>> {
        // The agents send probes all the time, so the loop ends after a fixed time instead of waiting for an idle link.
        let (start, mut frames) = (std::time::Instant::now(), Vec::new());
        loop {
            match self.0.receive(Duration::from_millis(1)).unwrap() {
                Some(frame) => {
                    frames.extend(frame.windows(text.len()).any(|part| part == text).then_some(frame))
                }
                None if start.elapsed() > MAX_DELAY => return frames,
                None => {}
            }
        }
    }
}
