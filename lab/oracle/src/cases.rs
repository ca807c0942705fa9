//! Loads the policy test cases, against which every policy implementation is checked. Each case is a directory in
//! `cases`.
//!
//! A case's `expected.txt` lists its steps, one per line, and the YAML files next to it hold the objects that the steps
//! apply. Every case starts with the cluster in [`world`] and no policies.
//!
//! ```text
//! # a comment
//! apply policies.yaml                 creates or replaces the objects in the file, separated by ---
//! delete networkpolicy x/deny-all     deletes an object; kinds are spelled as for `tartan delete`
//! label pod x/b tier=web              sets a label; tier- removes it, as in kubectl
//! label namespace y team=a
//! expect tcp 80                       every pod now reaches every pod on this port (tcp, udp, sctp) ...
//!   deny * -> x/*                     ... except as listed; later lines override earlier ones
//!   allow x/b -> x/a
//! expect tcp 80 from 4444             probes from a fixed source port
//! expect icmp                         probes with echo requests
//! expect icmp 13/0                    probes with this ICMP type and code
//! ```
//!
//! `*` means all pods, `x/*` all pods in a namespace, and `*/a` all pods with that name. Other locations are checked
//! only if a line names them: `node:n1`, and `outside`, an address outside the cluster. A pod always reaches itself,
//! regardless of these lines.
//!
//! Addresses are not known in advance, so the YAML uses placeholders. `$x/a`, `$node:n1` and `$outside` expand to a
//! CIDR with that single address. `$pods` expands to a CIDR that contains all pods and no other named location, and
//! `$everything` to all addresses of the family. `@x/a` expands to the bare address. A node's address is the one that
//! pods see.
//!
//! Pods listen on [`world::SERVED_PORTS`]. A few cases probe other ports, and the pod must listen on those during the probe.

pub mod world;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use tartan_objects::object::{Object, ObjectKind, parse};
use tartan_objects::policy::Protocol;

/// A test case: a sequence of changes to the cluster, and of expected verdicts.
#[derive(Debug)]
pub struct Case {
    /// The name of the case's directory.
    pub name: String,
    pub steps: Vec<Step>,
}

/// One step of a case: a change to the cluster, or a check.
#[derive(Debug)]
pub enum Step {
    /// Creates or replaces objects.
    Apply(Vec<Object>),
    /// Deletes an object.
    Delete { kind: ObjectKind, name: String },
    /// Sets a label on a pod (such as `x/a`) or a namespace. A `value` of None removes the label.
    Label { of: Labelled, key: String, value: Option<String> },
    /// Checks which clients can reach which servers.
    Expect(Expectation),
}

/// The pod or namespace whose labels a step changes.
#[derive(Debug)]
pub enum Labelled {
    Pod(String),
    Namespace(String),
}

/// The expected connectivity matrix for one kind of probe.
#[derive(Debug)]
pub struct Expectation {
    /// The line number in `expected.txt`, starting at 1.
    pub line: usize,
    /// The traffic to send.
    pub probe: Probe,
    /// The source port, if the case specifies one.
    pub client_port: Option<u16>,
    /// Maps (client, server) to true if the probe must get through. The names come from [`world::locations`].
    pub matrix: BTreeMap<(String, String), bool>,
}

/// The traffic that is sent to test reachability.
#[derive(Debug, Clone, Copy)]
pub enum Probe {
    Port(Protocol, u16),
    /// ICMP echo requests.
    Icmp,
    /// An ICMP message with this type and code.
    Message(u8, u8),
}

/// Loads all cases, sorted by name. `range` returns the CIDR for a YAML placeholder such as `pods` or `x/a`.
pub fn load(range: &dyn Fn(&str) -> String) -> Vec<Case> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("cases");
    let entries = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
    let mut folders: Vec<_> = entries.filter(|path| path.is_dir()).collect();
    folders.sort();
    folders.iter().map(|folder| case(folder, range)).collect()
}

fn case(folder: &Path, range: &dyn Fn(&str) -> String) -> Case {
    let name = folder.file_name().unwrap().to_string_lossy().into_owned();
    let text = fs::read_to_string(folder.join("expected.txt")).unwrap();
    let mut steps = Vec::new();
    for (line, words) in (1..).zip(text.lines().map(words)) {
        let at = || format!("{name}/expected.txt, line {line}: {words:?}");
        match words[..] {
            [] => {}
            ["apply", file] => steps.push(Step::Apply(objects(&folder.join(file), range))),
            ["delete", kind, name] => {
                let kind = ObjectKind::from_word(kind).unwrap_or_else(|| panic!("{}", at()));
                steps.push(Step::Delete { kind, name: name.to_owned() });
            }
            ["label", kind, of, label] => {
                steps.push(relabel(kind, of, label).unwrap_or_else(|| panic!("{}", at())));
            }
            ["expect", ref arguments @ ..] => {
                let (probe, client_port) = probe(arguments).unwrap_or_else(|| panic!("{}", at()));
                steps.push(Step::Expect(Expectation { line, probe, client_port, matrix: all_allowed() }));
            }
            [verdict @ ("allow" | "deny"), from, "->", to] => match steps.last_mut() {
                Some(Step::Expect(expectation)) => expectation.mark(from, to, verdict == "allow", &at()),
                _ => panic!("{}", at()),
            },
            _ => panic!("{}", at()),
        }
    }
    Case { name, steps }
}

fn words(line: &str) -> Vec<&str> {
    line.split('#').next().unwrap_or_default().split_whitespace().collect()
}

fn objects(file: &Path, range: &dyn Fn(&str) -> String) -> Vec<Object> {
    let name = file.display().to_string();
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{name}: {error}"));
    let address = |location: &str| {
        let range = range(location);
        range.split('/').next().unwrap_or_default().to_owned()
    };
    let text = expand_placeholders(&expand_placeholders(&text, '$', range), '@', &address);
    parse(&name, &text).unwrap_or_else(|error| panic!("{error}"))
}

/// Replaces each placeholder, which is `sign` followed by a name, with `replacement(name)`.
fn expand_placeholders(text: &str, sign: char, replacement: &dyn Fn(&str) -> String) -> String {
    let mut parts = text.split(sign);
    let mut whole = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | ':');
        let end = part.find(|c| !is_name(c)).unwrap_or(part.len());
        let (name, rest) = part.split_at(end);
        whole += &replacement(name);
        whole += rest;
    }
    whole
}

fn relabel(kind: &str, of: &str, label: &str) -> Option<Step> {
    let of = match kind {
        "pod" => Labelled::Pod(of.to_owned()),
        "namespace" => Labelled::Namespace(of.to_owned()),
        _ => return None,
    };
    let (key, value) = match label.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (label.strip_suffix('-')?, None),
    };
    Some(Step::Label { of, key: key.to_owned(), value })
}

/// Parses the arguments of an `expect` line into the probe and an optional source port.
fn probe(arguments: &[&str]) -> Option<(Probe, Option<u16>)> {
    let (arguments, client_port) = match arguments {
        [arguments @ .., "from", port] => (arguments, Some(port.parse().ok()?)),
        arguments => (arguments, None),
    };
    let port = |protocol, port: &str| Some(Probe::Port(protocol, port.parse().ok()?));
    let probe = match arguments {
        ["icmp"] => Some(Probe::Icmp),
        ["icmp", message] => {
            let (kind, code) = message.split_once('/')?;
            Some(Probe::Message(kind.parse().ok()?, code.parse().ok()?))
        }
        ["tcp", number] => port(Protocol::Tcp, number),
        ["udp", number] => port(Protocol::Udp, number),
        ["sctp", number] => port(Protocol::Sctp, number),
        _ => None,
    };
    Some((probe?, client_port))
}

fn all_allowed() -> BTreeMap<(String, String), bool> {
    let pairs = world::pods().flat_map(|from| world::pods().map(move |to| (from.clone(), to)));
    pairs.map(|pair| (pair, true)).collect()
}

impl Expectation {
    fn mark(&mut self, from: &str, to: &str, passes: bool, at: &str) {
        let (from, to) = (matching_locations(from, at), matching_locations(to, at));
        for pair in from.iter().flat_map(|from| to.iter().map(move |to| (from.clone(), to.clone()))) {
            let passes = passes || pair.0 == pair.1;
            self.matrix.insert(pair, passes);
        }
    }
}

fn matching_locations(pattern: &str, at: &str) -> Vec<String> {
    let fits = |location: &String| match (pattern.split_once('/'), location.split_once('/')) {
        (None, pod) => pattern == location || (pattern == "*" && pod.is_some()),
        (Some((namespaces, pods)), Some((namespace, pod))) => {
            ["*", namespace].contains(&namespaces) && ["*", pod].contains(&pods)
        }
        (Some(_), None) => false,
    };
    let locations: Vec<String> = world::locations().into_iter().filter(fits).collect();
    assert!(!locations.is_empty(), "{at}: {pattern} matches no location");
    locations
}
