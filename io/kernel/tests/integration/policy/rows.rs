//! Tests that policy rows are written to the kernel, read back unchanged, and repaired after outside changes.

use std::collections::BTreeSet;

use tartan_dataplane::policy::Direction::{Egress, Ingress};
use tartan_dataplane::policy::{
    AddressSetId, Direction, Epoch, Identity, IdentityId, PeerLookup, PeerSet, PeerSetEntry, PeerSetId,
    PeerTier, PolicyKey, PolicyRow, PolicyTable, PortClass, RemoteRow, Stage, StageVerdict,
};
use tartan_dataplane::{KernelState, Key, Row, Step, StepError, diff};
use tartan_kernel::Kernel;
use tartan_model::Family;

use super::fixtures::{
    addresses, at_stage, binding, create_all, failsafe, host_endpoint, identity, ip, local_pod, member, nft,
    peer_set, peer_set_allowing, policy_table, remote_entry, remote_identity, remote_peer_set, remote_pod,
    table_with_stages, uniform_peers,
};
use crate::common::{Scratch, apply_ok, change, lacks_table_ownership, remove};
use crate::listing::canonical;

/// Returns the rows for pod policies, including boundary values for addresses, ports and IDs.
fn all() -> Vec<Row> {
    let range = |first, last, judgement| (ip(first), ip(last), judgement);
    let (allow, deny) = (StageVerdict::Allow, StageVerdict::Deny);
    let everything = [
        range("0.0.0.0", "255.255.255.255", allow),
        range("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", deny),
    ];
    let parts = [
        range("0.0.0.0", "9.255.255.255", allow),
        range("10.0.0.0", "10.0.0.0", deny),
        range("10.0.0.1", "10.255.255.255", allow),
        range("255.255.255.255", "255.255.255.255", deny),
        range("fd00::", "fd00::ffff", allow),
        range("fd00::1:0", "fd00::1:0", deny),
    ];
    let with_ranges = |id, direction, ranges: &[_], otherwise| {
        let ranges = ranges.to_vec();
        Row::Policy(PolicyRow::PeerSet(PeerSet { ranges, ..uniform_peers(id, direction, otherwise) }))
    };
    let denied = |id, address| {
        let (set, address) = (PeerSetId(id), ip(address));
        Row::Policy(PolicyRow::PeerSetEntry(PeerSetEntry { set, address, verdict: deny }))
    };
    let clients = PortClass::ALL;
    let class =
        |protocol, first, last, id| PortClass { protocol, first, last, clients, peers: PeerSetId(id) };
    let ports = vec![
        class(0, 0, 0, 1),
        class(1, 0, 65535, 2),
        class(6, 0, 79, 1),
        class(6, 80, 80, 2),
        class(255, 1, 65535, 2),
    ];
    let silent = Identity {
        id: IdentityId(u64::MAX),
        direction: Egress,
        stage: Stage::Local,
        ports,
        otherwise: PeerSetId(3),
        about: String::new(),
        is_remote: false,
    };
    let mut rows = vec![
        policy_table(0),
        peer_set(1, Ingress, &[]),
        with_ranges(2, Ingress, &parts, allow),
        with_ranges(3, Egress, &everything, deny),
        member(1, "10.1.0.1"),
        member(1, "fd00::1"),
        denied(2, "0.0.0.0"),
        denied(3, "255.255.255.255"),
        denied(3, "::"),
        identity(7, Ingress, &[(80, 80, 1), (8000, 9000, 2)], 1),
        remote(identity(8, Egress, &[(80, 80, 3)], 3)),
        remote_peer_set(0, &[]),
        remote_peer_set(u32::MAX, &Family::ALL),
        remote_entry(0, "10.1.0.5", true),
        remote_entry(u32::MAX, "fd00::5", false),
        remote_identity(9, &[(1, (0x0800, 0x08ff), clients, 0), (6, (1, 65534), clients, 0)], u32::MAX),
        remote_identity(10, &[(6, (53, 53), clients, 0), (17, (53, 53), (1024, 65535), u32::MAX)], 0),
        remote_pod("10.2.0.5", 9),
        remote_pod("fd00:2::5", 10),
        Row::Policy(PolicyRow::Identity(silent)),
        binding(Egress, "10.2.0.5", 8),
        binding(Ingress, "10.1.0.5", 7),
        binding(Egress, "10.1.0.5", u64::MAX),
        binding(Ingress, "fd00::5", 7),
        binding(Egress, "fd00::5", u64::MAX),
        local_pod("10.1.0.5"),
        local_pod("fd00::5"),
    ];
    rows.sort_by_key(Row::key);
    rows
}

/// Returns rows that use the features of Calico policies: tiers, ICMP types, client ports, logging and host endpoints.
fn with_hosts() -> Vec<Row> {
    let (allow, deny, undecided) = (StageVerdict::Allow, StageVerdict::Deny, StageVerdict::Undecided);
    let step = |set, judgement| (PeerLookup::Addresses(AddressSetId(set)), judgement);
    let tiers = vec![
        PeerTier { steps: vec![step(1, None), step(2, Some(deny))], end: None },
        PeerTier { steps: Vec::new(), end: None },
        PeerTier { steps: vec![step(2, Some(allow)), step(1, Some(deny))], end: Some(allow) },
    ];
    let peers = |row: PeerSet| Row::Policy(PolicyRow::PeerSet(row));
    let by_packet = |id, direction| PeerSet { by_packet: true, ..uniform_peers(id, direction, undecided) };
    let range = vec![(ip("10.0.0.0"), ip("10.0.0.255"), deny), (ip("fd00::"), ip("fd00::f"), undecided)];
    let entry = |set, address, judgement| {
        let (set, address) = (PeerSetId(set), ip(address));
        Row::Policy(PolicyRow::PeerSetEntry(PeerSetEntry { set, address, verdict: judgement }))
    };
    let class = |protocol, (first, last), clients, peers| PortClass {
        protocol,
        first,
        last,
        clients,
        peers: PeerSetId(peers),
    };
    let all = PortClass::ALL;
    let typed =
        vec![class(1, (0x0d00, 0x0d00), all, 20), class(6, (80, 80), all, 20), class(58, all, all, 21)];
    let by_client = vec![
        class(1, all, all, 20),
        class(6, (80, 90), (0, 1023), 20),
        class(6, (80, 90), (1024, 65535), 21),
        class(17, (53, 53), all, 20),
    ];
    let mut rows = vec![
        table_with_stages(0, &Stage::ALL),
        addresses(1, &[("10.1.0.0", "10.1.0.255"), ("10.1.2.0", "255.255.255.255"), ("fd00::", "fd00::ff")]),
        addresses(2, &[("0.0.0.0", "0.0.0.0"), ("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff")]),
        addresses(3, &[]),
        peers(PeerSet { is_logged: true, ..uniform_peers(20, Ingress, deny) }),
        peers(PeerSet { is_logged: true, tiers: tiers.clone(), ..uniform_peers(21, Ingress, allow) }),
        peers(PeerSet { tiers, ..uniform_peers(22, Egress, allow) }),
        peers(PeerSet { ranges: range, is_logged: true, ..by_packet(23, Ingress) }),
        peers(by_packet(24, Egress)),
        entry(21, "10.1.0.1", allow),
        entry(23, "10.1.0.1", allow),
        entry(23, "10.1.0.2", undecided),
        entry(23, "fd00::2", deny),
        with_ports(identity(30, Ingress, &[], 20), &typed),
        with_ports(identity(31, Ingress, &[], 21), &by_client),
        at_stage(Stage::Forwarded, identity(32, Ingress, &[(80, 80, 20)], 20)),
        at_stage(Stage::Forwarded, identity(33, Egress, &[], 22)),
        at_stage(Stage::BeforeDnat, with_ports(identity(34, Ingress, &[], 23), &typed)),
        at_stage(Stage::Untracked, with_ports(identity(35, Ingress, &[], 23), &by_client)),
        at_stage(Stage::Untracked, identity(36, Egress, &[(53, 53, 24)], 24)),
        identity(37, Egress, &[], 22),
        binding(Ingress, "10.1.0.5", 31),
        local_pod("10.1.0.5"),
        host_endpoint(Stage::Local, Ingress, None, 30),
        host_endpoint(Stage::Local, Ingress, Some("eth0"), 31),
        host_endpoint(Stage::Local, Egress, Some("br-1.2"), 37),
        host_endpoint(Stage::Forwarded, Ingress, None, 32),
        host_endpoint(Stage::Forwarded, Egress, Some("eth0"), 33),
        host_endpoint(Stage::BeforeDnat, Ingress, Some("eth0"), 34),
        host_endpoint(Stage::Untracked, Ingress, None, 35),
        host_endpoint(Stage::Untracked, Egress, Some("a-name-of-15-le"), 36),
        failsafe(Ingress, "0.0.0.0/0", 6, Some(22)),
        failsafe(Ingress, "10.1.0.0/16", 1, None),
        failsafe(Egress, "::/0", 17, Some(53)),
        failsafe(Egress, "2001:db8::7/128", 6, Some(2379)),
    ];
    for row in &mut rows {
        if let Row::Policy(PolicyRow::HostBinding(row)) = row
            && row.stage == Stage::Local
            && row.interface.is_none()
        {
            row.own = vec![
                (ip("10.1.0.1"), ip("10.1.0.1"), IdentityId(31)),
                (ip("fd00::"), ip("fd00::ffff"), IdentityId(31)),
            ];
        }
    }
    rows.sort_by_key(Row::key);
    rows
}

/// Replaces an identity's port classes.
fn with_ports(mut row: Row, ports: &[PortClass]) -> Row {
    if let Row::Policy(PolicyRow::Identity(identity)) = &mut row {
        identity.ports = ports.to_vec();
    }
    row
}

/// Marks an identity as belonging to pods on other nodes.
fn remote(mut row: Row) -> Row {
    if let Row::Policy(PolicyRow::Identity(identity)) = &mut row {
        identity.is_remote = true;
    }
    row
}

/// Updates `host` from the kernel's pending notifications. Returns true if the policy table had to be read again.
pub(super) fn follow(kernel: &mut Kernel, host: &mut KernelState) -> bool {
    let notices = kernel.poll_events();
    for notice in notices.rows {
        host.observe(notice);
    }
    if notices.policy_stale {
        host.rows.retain(|row| !matches!(row, Row::Policy(_)));
        host.rows.extend(kernel.read_policy().unwrap());
    }
    notices.policy_stale
}

fn policies(host: &KernelState) -> Vec<Row> {
    host.rows.policies().cloned().map(Row::Policy).collect()
}

fn read(kernel: &mut Kernel) -> Vec<Row> {
    let mut rows = kernel.read_policy().unwrap();
    rows.sort_by_key(Row::key);
    rows
}

/// Plans and applies steps for three rounds, which is enough to reach the desired rows.
pub(super) fn settle(kernel: &mut Kernel, host: &mut KernelState, want: &[Row]) {
    for _ in 0..3 {
        let steps = diff(&want.iter().cloned().collect(), host);
        let steps: Vec<Step> =
            steps.into_iter().filter(|step| matches!(step.key(), Key::Policy(_))).collect();
        kernel.apply(&steps);
        follow(kernel, host);
    }
}

#[test]
fn rows_round_trip() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    assert_eq!(policies(&host), []);
    apply_ok(&mut kernel, &create_all(&all()));
    assert_eq!(read(&mut kernel), all());
    // The driver reports its own changes directly, so the table does not need to be read again.
    assert!(!follow(&mut kernel, &mut host));
    assert_eq!(policies(&host), all());
    let (listed, text) = nft(&scratch, &["list", "ruleset"]);
    assert!(listed, "{text}");
    // Remove the rows one at a time. Each removal must leave the other rows untouched.
    let mut left = all();
    while let Some(row) = left.pop() {
        apply_ok(&mut kernel, &[remove(row)]);
        assert_eq!(read(&mut kernel), left);
        follow(&mut kernel, &mut host);
        assert_eq!(policies(&host), left);
    }
    let (_, text) = nft(&scratch, &["list", "ruleset"]);
    assert_eq!(text, "");
}

#[test]
fn host_endpoint_rows_round_trip() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &create_all(&with_hosts()));
    assert_eq!(read(&mut kernel), with_hosts());
    let (listed, text) = nft(&scratch, &["list", "table", "inet", "tartan-policy"]);
    assert!(listed, "{text}");
    // Skip the first line, which may name the program that owns the table.
    let (_, inside) = text.split_once('\n').unwrap();
    insta::assert_snapshot!(canonical(inside));
    follow(&mut kernel, &mut host);
    let mut left = with_hosts();
    while let Some(row) = left.pop() {
        apply_ok(&mut kernel, &[remove(row.clone())]);
        assert_eq!(read(&mut kernel), left, "without {row}");
        follow(&mut kernel, &mut host);
        assert_eq!(policies(&host), left);
    }
}

/// Adding or removing a stage also adds or removes the chains and sets that only that stage needs.
#[test]
fn stages_are_added_and_removed() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut state = kernel.read(&[]).unwrap();
    let (deny, local) = (peer_set(1, Ingress, &[]), identity(2, Ingress, &[], 1));
    let of_stage = |stage| {
        [at_stage(stage, identity(3, Ingress, &[], 1)), host_endpoint(stage, Ingress, Some("eth0"), 3)]
    };
    let local_link = host_endpoint(Stage::Local, Ingress, None, 2);
    let wants = [
        vec![policy_table(0), deny.clone(), local.clone()],
        vec![table_with_stages(1, &[Stage::Local]), deny.clone(), local.clone(), local_link.clone()],
        [
            vec![table_with_stages(2, &[Stage::Local, Stage::Forwarded]), deny.clone(), local.clone()],
            vec![local_link.clone(), failsafe(Ingress, "0.0.0.0/0", 6, Some(22))],
            of_stage(Stage::Forwarded).to_vec(),
        ]
        .concat(),
        // Replace a failsafe rule with one that overlaps it.
        vec![
            table_with_stages(3, &[Stage::Local]),
            deny.clone(),
            local.clone(),
            local_link,
            failsafe(Ingress, "10.0.0.0/8", 6, Some(22)),
        ],
        vec![policy_table(4), deny, local],
    ];
    for want in wants.iter().chain(wants.iter().rev()) {
        let mut want = want.clone();
        want.sort_by_key(Row::key);
        settle(&mut kernel, &mut state, &want);
        assert_eq!((policies(&state), read(&mut kernel)), (want.clone(), want));
    }
    // A restarted agent rewrites the static chains and keeps the other rows.
    drop(kernel);
    let mut want = wants[2].clone();
    want.sort_by_key(Row::key);
    for _ in 0..2 {
        let mut next = scratch.kernel();
        let mut state = next.read(&[]).unwrap();
        settle(&mut next, &mut state, &want);
        assert_eq!(read(&mut next), want);
    }
}

#[test]
fn chains_for_the_node_are_added_and_removed() {
    let scratch = Scratch::new();
    for (epoch, guards_node) in (0..).zip([false, true, false, false, true, true, false]) {
        // Each agent takes over the other state, and then switches twice.
        let mut kernel = scratch.kernel();
        let mut state = kernel.read(&[]).unwrap();
        for (step, guards_node) in (0..).zip([guards_node, !guards_node, guards_node]) {
            let epoch = Epoch::of(3 * epoch + step);
            let table = PolicyTable { intact: true, epoch, stages: BTreeSet::new(), guards_node };
            let want = vec![Row::Policy(PolicyRow::Table(table))];
            settle(&mut kernel, &mut state, &want);
            assert_eq!(read(&mut kernel), want);
        }
    }
}

/// The old and the new ranges may overlap or be adjacent.
#[test]
fn address_set_is_updated_incrementally() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let rows = |ranges: &[(&str, &str)]| {
        vec![policy_table(0), addresses(1, ranges), peer_set_allowing(2, Ingress, 1)]
    };
    let first = [("10.0.0.0", "10.0.0.255"), ("10.0.2.0", "10.0.2.255"), ("fd00::", "fd00::1")];
    apply_ok(&mut kernel, &create_all(&rows(&first)));
    let mut was = addresses(1, &first);
    for ranges in [
        // One range grows to cover the start of another range, which is removed.
        &[("10.0.0.0", "10.0.2.9"), ("fd00::", "fd00::1")][..],
        &[("10.0.0.0", "10.0.0.255"), ("10.0.2.0", "255.255.255.255"), ("fd00::", "fd00::1")],
        &[("10.0.2.0", "255.255.255.255")],
        &[],
        &first,
    ] {
        let now = addresses(1, ranges);
        apply_ok(&mut kernel, &[change(&was, &now)]);
        assert_eq!(read(&mut kernel), rows(ranges));
        was = now;
    }
}

/// Also checks that Debian's `nft` can list the whole table.
#[test]
fn table_matches_snapshot() {
    let scratch = Scratch::new();
    let rows = [
        policy_table(0),
        peer_set(1, Ingress, &[("10.0.0.0", "10.0.255.255")]),
        member(1, "10.1.0.1"),
        peer_set(2, Egress, &[("10.0.0.0", "10.0.255.255"), ("fd00::", "fd00::ffff")]),
        member(2, "fd00:1::1"),
        identity(3, Ingress, &[(80, 80, 1), (8000, 8999, 1)], 1),
        identity(4, Egress, &[], 2),
        remote_peer_set(5, &[Family::Ipv6]),
        remote_entry(5, "10.1.0.5", true),
        remote_identity(6, &[(6, (80, 80), PortClass::ALL, 5), (17, (4096, 8191), (53, 53), 5)], 5),
        remote_pod("10.2.0.5", 6),
        binding(Ingress, "10.1.0.5", 3),
        binding(Egress, "10.1.0.5", 4),
        binding(Ingress, "fd00:1::5", 3),
        local_pod("10.1.0.5"),
        local_pod("fd00:1::5"),
    ];
    apply_ok(&mut scratch.kernel(), &create_all(&rows));
    let (listed, text) = nft(&scratch, &["list", "table", "inet", "tartan-policy"]);
    assert!(listed, "{text}");
    insta::assert_snapshot!(canonical(&text));
    // nft 1.0.6 reads freed memory when it prints a table's only flag as JSON (`table_flags_json`).
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    kernel.disable_table_ownership();
    apply_ok(&mut kernel, &create_all(&rows));
    let (listed, text) = nft(&scratch, &["--json", "list", "ruleset"]);
    assert!(listed && text.contains("remote_ranges"), "{text}");
}

/// Modifies rows of every kind at once, without recreating the table.
#[test]
fn rows_are_updated_in_place() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    settle(&mut kernel, &mut host, &all());
    let mut changed = all();
    for row in &mut changed {
        let Row::Policy(row) = row else { continue };
        match row {
            PolicyRow::Table(row) => row.epoch = Epoch::of(9),
            PolicyRow::PeerSet(row) => row.ranges.truncate(1),
            PolicyRow::PeerSetEntry(row) => {
                row.verdict = match row.verdict {
                    StageVerdict::Deny => StageVerdict::Allow,
                    _ => StageVerdict::Deny,
                }
            }
            PolicyRow::Identity(row) => {
                row.ports.pop();
                row.about += "changed";
                row.is_remote = row.direction == Egress && !row.is_remote;
            }
            PolicyRow::AddressBinding(row) => row.about += " changed",
            PolicyRow::Own(row) => row.is_isolated = false,
            PolicyRow::Remote(RemoteRow::PeerSet { open, .. }) => *open = vec![Family::Ipv6],
            PolicyRow::Remote(RemoteRow::Entry { is_allowed, .. }) => *is_allowed = !*is_allowed,
            PolicyRow::Remote(RemoteRow::Identity { ports, .. }) => ports.retain(|block| block.protocol == 6),
            PolicyRow::Remote(RemoteRow::Binding { identity, .. }) => *identity = 19 - *identity,
            PolicyRow::AddressSet(_)
            | PolicyRow::HostBinding(_)
            | PolicyRow::Failsafe(_)
            | PolicyRow::Station(_) => {}
        }
    }
    for want in [&changed, &all(), &all()[..9].to_vec(), &changed] {
        settle(&mut kernel, &mut host, want);
        assert_eq!(&policies(&host), want);
        assert_eq!(&read(&mut kernel), want);
    }
    // Deleting the table deletes all rows.
    settle(&mut kernel, &mut host, &[]);
    assert_eq!((policies(&host), read(&mut kernel)), (Vec::new(), Vec::new()));
}

/// If the kernel rejects one step, nothing changes, every step reports an error, and no pod link is created.
#[test]
fn transaction_is_atomic() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    settle(&mut kernel, &mut host, &all());
    let pods = Scratch::new();
    let token = kernel.adopt(pods.clone_fd());
    let link = Row::Link(crate::common::veth("tt0123456789ab", token, "eth0"));
    let steps = [
        change(&policy_table(0), &policy_table(1)),
        remove(member(1, "10.1.0.1")),
        Step::Create { row: binding(Ingress, "10.1.0.6", 99) },
        Step::Create { row: local_pod("10.1.0.6") },
        Step::Create { row: link.clone() },
    ];
    let answers = kernel.apply(&steps);
    assert_eq!(answers[2], Err(StepError::NoRuleset), "no such identity");
    for answer in [&answers[0], &answers[1], &answers[3]] {
        let Err(StepError::Kernel { text, .. }) = answer else { panic!("{answer:?}") };
        assert!(text.contains(&steps[2].to_string()), "{text}");
    }
    assert!(answers[4].is_err(), "{:?}", answers[4]);
    assert_eq!(read(&mut kernel), all());
    assert_eq!(kernel.read(&[]).unwrap().rows.get(&link.key()), None);
    // The in-memory model of the kernel rejects the same step.
    assert_eq!(host.apply_step(&steps[2]), Err(StepError::NoRuleset));
    // Neither the model nor the kernel deletes a row that another row refers to.
    for row in [peer_set(1, Ingress, &[]), identity(7, Ingress, &[], 1)] {
        let step = remove(row);
        assert!(matches!(host.apply_step(&step), Err(StepError::Kernel { errno: libc::EBUSY, .. })));
        assert!(matches!(kernel.apply(&[step])[..], [Err(StepError::Kernel { errno: libc::EBUSY, .. })]));
    }
    // Removing a row that does not exist succeeds.
    apply_ok(
        &mut kernel,
        &[remove(member(1, "10.1.0.1")), remove(member(1, "10.1.0.99")), remove(local_pod("fd00::99"))],
    );
    assert!(!read(&mut kernel).contains(&member(1, "10.1.0.1")));
}

/// Other processes cannot change the table. A restarted agent takes it over, rewrites the static chains and keeps the
/// rows.
#[test]
fn table_is_owned_and_taken_over_after_restart() {
    if lacks_table_ownership() {
        return;
    }
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    apply_ok(&mut kernel, &create_all(&all()));
    for attempt in [
        &["flush", "ruleset"][..],
        &["delete", "table", "inet", "tartan-policy"],
        &["add", "element", "inet", "tartan-policy", "own_ipv4", "{ 192.0.2.9 }"],
    ] {
        nft(&scratch, attempt);
        assert_eq!(read(&mut kernel), all(), "{attempt:?}");
    }
    // A second agent cannot write the table while the first one owns it.
    let mut second = scratch.kernel();
    let mut found = read(&mut second);
    let taken_over =
        PolicyTable { intact: false, epoch: Epoch::of(0), stages: BTreeSet::new(), guards_node: true };
    assert_eq!(found[0], Row::Policy(PolicyRow::Table(taken_over)));
    let step = change(&found[0], &policy_table(1));
    assert!(matches!(second.apply(&[step])[..], [Err(StepError::Kernel { errno: libc::EPERM, .. })]));
    assert_eq!(read(&mut kernel), all());
    drop(kernel);
    let mut host = second.read(&[]).unwrap();
    found.splice(..1, [policy_table(1)]);
    settle(&mut second, &mut host, &found);
    assert_eq!((policies(&host), read(&mut second)), (found.clone(), found));
}

/// Simulates a kernel without table ownership, where other processes can modify the table.
#[test]
fn outside_changes_are_detected_and_repaired() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    kernel.disable_table_ownership();
    let mut host = kernel.read(&[]).unwrap();
    let table = "inet tartan-policy";
    for damage in [
        "flush ruleset".to_owned(),
        format!("delete table {table}"),
        format!("flush chain {table} forward"),
        format!("flush set {table} now"),
        format!("add element {table} now {{ 77 }}"),
        format!("flush chain {table} deny_ingress"),
        format!("insert rule {table} forward accept"),
        format!("insert rule {table} r_0000000000000001 accept"),
        format!("flush chain {table} in_0000000000000007"),
        format!("add chain {table} mine"),
        format!("add chain {table} r_mine"),
        format!("add set {table} mine {{ type ipv4_addr; }}"),
        format!("flush set {table} own_ipv4"),
        format!("flush set {table} h4_0000000000000001"),
        format!("delete element {table} itself_ipv4 {{ 10.1.0.5 . 10.1.0.5 }}"),
        format!("add element {table} own_ipv4 {{ 10.1.0.77 }}"),
        format!("add element {table} h4_0000000000000001 {{ 10.1.0.77 }}"),
        format!("add element {table} n4_0000000000000002 {{ 11.1.0.0/24 : return }}"),
        format!("flush map {table} n6_0000000000000002"),
        format!("flush map {table} remote_pods_ipv6"),
        format!("flush map {table} remote_ports"),
        format!("flush map {table} remote_identities"),
        format!("flush map {table} remote_ranges"),
        format!("add element {table} remote_open_ipv4 {{ 0:77 }}"),
        format!("add element {table} remote_deny_ipv4 {{ 0:0 . 10.1.0.5 }}"),
        format!("add element {table} remote_allow_ipv4 {{ 0:77 . 10.1.0.77 }}"),
        format!("add element {table} here_tags {{ 0:77 }}"),
        format!("flush chain {table} remote_by_client"),
        format!("flush map {table} ingress_ipv4"),
    ] {
        settle(&mut kernel, &mut host, &all());
        assert_eq!(policies(&host), all(), "before {damage}");
        let (done, text) = nft(&scratch, &damage.split(' ').collect::<Vec<_>>());
        assert!(done, "{damage}: {text}");
        assert!(follow(&mut kernel, &mut host), "no notification for {damage}");
        assert_ne!(policies(&host), all(), "{damage} was not detected");
        settle(&mut kernel, &mut host, &all());
        assert_eq!(policies(&host), all(), "{damage} was not repaired");
        assert_eq!(read(&mut kernel), all(), "{damage} was not repaired");
        let (_, text) = nft(&scratch, &["list", "ruleset"]);
        assert!(!text.contains("mine") && !text.contains("10.1.0.77"), "{damage}: {text}");
    }
}

/// If the table is recreated before its damaged rows are rewritten, those rows deny all traffic in the meantime.
#[test]
fn damaged_rows_fail_closed() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    kernel.disable_table_ownership();
    let mut host = kernel.read(&[]).unwrap();
    settle(&mut kernel, &mut host, &all());
    for damage in [
        "flush chain inet tartan-policy r_0000000000000001",
        "insert rule inet tartan-policy in_0000000000000007 accept",
    ] {
        let (done, text) = nft(&scratch, &damage.split(' ').collect::<Vec<_>>());
        assert!(done, "{damage}: {text}");
    }
    follow(&mut kernel, &mut host);
    let found = host.rows.policy(PolicyKey::Table).unwrap().clone();
    apply_ok(&mut kernel, &[change(&Row::Policy(found), &policy_table(1))]);
    follow(&mut kernel, &mut host);
    for id in [1, 7] {
        let Some(PolicyRow::PeerSet(row)) = host.rows.policy(PolicyKey::PeerSet(PeerSetId(id))) else {
            panic!("{id}: {:?}", policies(&host));
        };
        assert_eq!((row.ranges.len(), row.otherwise), (0, StageVerdict::Deny));
    }
    let binding =
        |direction: Direction| host.rows.policy(PolicyKey::AddressBinding(ip("10.1.0.5"), direction));
    assert!(Direction::ALL.iter().all(|direction| binding(*direction).is_some()));
    settle(&mut kernel, &mut host, &all());
    assert_eq!(read(&mut kernel), all());
}
