//! Tests that the predictions of `tartan plan` for a policy change are correct, for new packets and for established
//! connections.

use std::collections::BTreeSet;
use std::env;
use std::thread;
use std::time::{Duration, Instant};

use tartan_api::rpc::Request;
use tartan_api::verb::{PartyGroup, Plan, VerdictChange};
use tartan_model::{Family, Verdict};
use tartan_objects::object::{Object, PolicyObject};
use tartan_objects::policy::{Direction, NetworkPolicy, Protocol};
use tartan_oracle::cases::Probe;
use tartan_oracle::cases::world::{NODES, OUTSIDE};
use tartan_oracle::generate::{self, CLIENT_PORT};
use tartan_oracle::reference::{Cluster, Flow, one_sided_verdict, protocol_number};
use tartan_scenarios::streams::{Kind, Stream};

use crate::cast::{Cast, draw, play, policies};
use crate::stage::{Place, Stage};
use tartan_scenarios::policy_traffic::questions::{self, Question};

/// Default number of policy changes to test. `cargo xtask soak` sets `CHANGES_VARIABLE` to run more.
const CHANGES: u64 = 10;
const CHANGES_VARIABLE: &str = "TARTAN_FORECASTS";
/// Nodes may be host endpoints in one of this many changes.
const WITH_HOSTS: u64 = 2;
/// The ports to probe: those that the generated policies use, and one that they do not use.
const PROBED_PORTS: [(Protocol, u16); 9] = [
    (Protocol::Tcp, 1),
    (Protocol::Tcp, 53),
    (Protocol::Tcp, 80),
    (Protocol::Tcp, 81),
    (Protocol::Tcp, 82),
    (Protocol::Tcp, 90),
    (Protocol::Tcp, 65_535),
    (Protocol::Udp, 53),
    (Protocol::Udp, 80),
];
/// The DNS port, which a failsafe rule lets nodes connect to regardless of policies.
const FAILSAFE: (Protocol, u16) = (Protocol::Udp, 53);
/// Maximum number of concurrent probes.
const AT_ONCE: usize = 500;
/// Port of the first stream. Each stream has its own port.
const FIRST_STREAM_PORT: u16 = 9_000;
/// Each pod or node keeps a stream to the entries at these offsets from it in the list of places. The offsets never pair a pod
/// with another node, because that node could not distinguish the pod from the pod's node.
const STREAM_OFFSETS: [usize; 2] = [1, 3];
/// Time allowed for reading a stream's last data after a change, and the time without data after which a stream counts as cut.
const READ_DELAY: Duration = Duration::from_millis(50);
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// One cell of the connectivity matrix: a client, a server, an address family and a port.
struct Cell<'a> {
    from: &'a Place,
    to: &'a Place,
    family: Family,
    called: (Protocol, u16),
    connection: Connection,
}

/// A connection as each end sees it. The two views differ when a pod connects to another node, because it then uses its own
/// node's address.
struct Connection {
    sent: Flow,
    received: Flow,
    /// True if the client is a node and a failsafe rule always allows it to connect to the port.
    is_failsafe: bool,
}

/// An established stream between two pods or nodes.
struct OpenStream {
    stream: Stream,
    connection: Connection,
    nodes: [Option<&'static str>; 2],
}

/// A set of changed verdicts. Each entry has the client, the server, the protocol and port, and the new verdict.
type Changed<'a> = BTreeSet<(&'a str, &'a str, (Protocol, u16), Verdict)>;

#[test]
fn plan_predicts_verdicts_and_cut_connections() {
    let changes = env::var(CHANGES_VARIABLE).map_or(CHANGES, |text| text.parse().expect("a number"));
    let mut stage = Stage::new("routed");
    let wrong: Vec<String> = (0..changes).flat_map(|seed| differences(&mut stage, seed)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Applies the policies of one generated cluster on top of another, and returns the differences between the plan's prediction
/// and the result.
fn differences(stage: &mut Stage, seed: u64) -> Vec<String> {
    // Invert the seed to get different clusters than other tests generate.
    let (drawn, change) = if seed.is_multiple_of(WITH_HOSTS) {
        let (drawn, change) = draw(!seed, (generate::cluster(), generate::cluster()));
        (without_forward_policies(drawn), without_forward_policies(change))
    } else {
        draw(!seed, (generate::without_hosts(), generate::without_hosts()))
    };
    let (before, change) = (Cast(stage).cluster(&drawn), Cast(stage).cluster(&change));
    let after = changed(&before, &change);
    play(stage, &before);
    let mut wrong = packets(stage, &before, &format!("before change {seed}"));
    let streams = streams(stage, &before);
    let objects: Vec<Object> = policies(&change).collect();
    for node in NODES {
        let plan: Plan = stage.ask_at(node, &Request::Plan { objects: objects.clone() });
        let (expected, told) = verdicts(&cells(stage), &before, &after, &plan.verdicts);
        if expected != told || plan.left_out > 0 {
            let (missing, odd) = (expected.difference(&told), told.difference(&expected));
            let (missing, odd): (Vec<_>, Vec<_>) = (missing.collect(), odd.collect());
            wrong
                .push(format!("change {seed}, {node}: not predicted {missing:?}, wrongly predicted {odd:?}"));
        }
        let here = streams.iter().filter(|living| living.nodes.contains(&Some(node)));
        let ending = here.map(|living| &living.connection).filter(|connection| !connection.passes(&after));
        let expected: BTreeSet<u16> = ending.map(|connection| connection.sent.port).collect();
        let is_stream = |port: &u16| (FIRST_STREAM_PORT..FIRST_STREAM_PORT + 100).contains(port);
        let told = plan.connections.iter().filter_map(|connection| connection.port).filter(is_stream);
        let told: BTreeSet<u16> = told.collect();
        if expected != told {
            wrong.push(format!(
                "change {seed}, {node}: streams {expected:?} are cut, but the plan predicts {told:?}"
            ));
        }
    }
    stage.apply(&objects);
    stage.wait();
    wrong.extend(packets(stage, &after, &format!("after change {seed}")));
    let start = Instant::now() + READ_DELAY;
    thread::sleep(QUIET_PERIOD);
    for OpenStream { stream, connection, .. } in &streams {
        let should_live = connection.passes(&after);
        let lives = stream.last().is_some_and(|last| last > start);
        if should_live && !stream.lives() || !should_live && lives {
            wrong.push(format!("change {seed}: {:?} should stay open: {should_live}", connection.sent));
        }
    }
    if !wrong.is_empty() {
        wrong.push(format!("change {seed}: {before:#?}, then {change:#?}"));
    }
    drop(streams);
    stage.delete_all();
    wrong
}

/// Clears `doNotTrack` and `applyOnForward` in all policies, because a plan shows no verdicts for traffic that nodes forward.
fn without_forward_policies(mut cluster: Cluster) -> Cluster {
    for object in &mut cluster.objects {
        if let PolicyObject::GlobalNetworkPolicy(policy) = object {
            (policy.spec.do_not_track, policy.spec.apply_on_forward) = (false, false);
        }
    }
    cluster
}

/// Returns `cluster` with the policies of `by` applied to it.
fn changed(cluster: &Cluster, by: &Cluster) -> Cluster {
    let mut after = cluster.clone();
    let is_replaced = |old: &NetworkPolicy| {
        by.policies.iter().any(|new| new.metadata.full_name() == old.metadata.full_name())
    };
    after.policies.retain(|old| !is_replaced(old));
    after.policies.extend(by.policies.iter().cloned());
    let is_replaced = |old: &PolicyObject| {
        by.objects.iter().any(|new| (new.kind(), new.name()) == (old.kind(), old.name()))
    };
    after.objects.retain(|old| !is_replaced(old));
    after.objects.extend(by.objects.iter().cloned());
    after
}

/// Returns the matrix cells for all pairs of pods and nodes. The outside host is omitted, because a plan has no name for it.
fn cells(stage: &Stage) -> Vec<Cell<'_>> {
    let places: Vec<&Place> = stage.places.iter().filter(|place| place.name != OUTSIDE).collect();
    let mut cells = Vec::new();
    for (from, to) in places.iter().flat_map(|from| places.iter().map(move |to| (*from, *to))) {
        if from.name != to.name {
            let cell = |family, called| {
                let connection = Connection::new(stage, [from, to], family, called);
                Cell { from, to, family, called, connection }
            };
            let of_family = |family| PROBED_PORTS.map(|called| cell(family, called));
            cells.extend(Family::ALL.into_iter().flat_map(of_family));
        }
    }
    cells
}

impl Connection {
    fn new(
        stage: &Stage,
        [from, to]: [&Place; 2],
        family: Family,
        (protocol, port): (Protocol, u16),
    ) -> Connection {
        let node = || stage.place(&format!("node:{}", from.node().expect("a node"))).address(family);
        let seen = if to.is_pod() { from.known_as(family) } else { node() };
        let received = Flow {
            from: seen,
            to: to.address(family),
            protocol: protocol_number(protocol),
            port,
            client_port: CLIENT_PORT,
        };
        let sent = if from.is_pod() { Flow { from: from.address(family), ..received } } else { received };
        Connection { sent, received, is_failsafe: !from.is_pod() && (protocol, port) == FAILSAFE }
    }

    fn verdict(&self, cluster: &Cluster) -> Verdict {
        let ingress = one_sided_verdict(cluster, &self.received, Direction::Ingress);
        if self.is_failsafe {
            return ingress;
        }
        one_sided_verdict(cluster, &self.sent, Direction::Egress).max(ingress)
    }

    fn passes(&self, cluster: &Cluster) -> bool {
        self.verdict(cluster) == Verdict::Allow
    }
}

impl<'a> Cell<'a> {
    fn question(&self, cluster: &Cluster, about: &str) -> Question<'a> {
        let Cell { from, to, family, called: (protocol, port), ref connection } = *self;
        let expected = connection.passes(cluster);
        Question { from, to, family, probe: Probe::Port(protocol, port), expected, about: about.to_owned() }
    }

    fn is_in(&self, change: &VerdictChange) -> bool {
        let (protocol, port) = self.called;
        let has = |group: &PartyGroup, place: &Place| group.names.contains(&place.name);
        let is_port = |ports: &String| {
            let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
            (first.parse::<u16>().unwrap()..=last.parse().unwrap()).contains(&port)
        };
        change.protocol == protocol.to_string().to_lowercase()
            && has(&change.from, self.from)
            && has(&change.to, self.to)
            && change.ports.iter().any(is_port)
    }
}

/// Returns the verdict changes that the reference evaluator expects, and those that the plan predicts. Both ignore the address
/// family.
fn verdicts<'a>(
    cells: &[Cell<'a>],
    before: &Cluster,
    after: &Cluster,
    plan: &[VerdictChange],
) -> (Changed<'a>, Changed<'a>) {
    let (mut expected, mut told) = (Changed::new(), Changed::new());
    for cell in cells {
        let key = |verdict| (cell.from.name.as_str(), cell.to.name.as_str(), cell.called, verdict);
        let (was, will_be) = (cell.connection.verdict(before), cell.connection.verdict(after));
        expected.extend((was != will_be).then(|| key(will_be)));
        let listed = plan.iter().filter(|change| change.source_port.is_none() && cell.is_in(change));
        told.extend(listed.map(|change| key(change.after)));
    }
    (expected, told)
}

/// Probes all cells with real packets, and returns the results that differ from the reference evaluator.
fn packets(stage: &Stage, cluster: &Cluster, about: &str) -> Vec<String> {
    let wrong = |some: &[Cell<'_>]| {
        questions::wrong(&some.iter().map(|cell| cell.question(cluster, about)).collect::<Vec<_>>())
    };
    cells(stage).chunks(AT_ONCE).flat_map(wrong).collect()
}

/// Opens streams from each pod and node to some of the others, where the policies allow it.
fn streams(stage: &Stage, cluster: &Cluster) -> Vec<OpenStream> {
    let places: Vec<&Place> = stage.places.iter().filter(|place| place.name != OUTSIDE).collect();
    let pairs = (0..places.len()).flat_map(|at| STREAM_OFFSETS.map(|far| [at, at + far]));
    let start = |(pair, port): ([usize; 2], u16)| {
        let [from, to] = pair.map(|at| places[at % places.len()]);
        let family = Family::ALL[usize::from(port) / STREAM_OFFSETS.len() % 2];
        let connection = Connection::new(stage, [from, to], family, (Protocol::Tcp, port));
        let [here, there] = [from, to].map(|place| stage.netns(place));
        let open = || Stream::start(Kind::Ask, &here, &there, to.address(family), port);
        let nodes = [from, to].map(Place::node);
        connection.passes(cluster).then(open).map(|stream| OpenStream { stream, connection, nodes })
    };
    pairs.zip(FIRST_STREAM_PORT..).filter_map(start).collect()
}
