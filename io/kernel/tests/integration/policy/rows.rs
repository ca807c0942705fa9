//! Rows are written and read.

use std::collections::BTreeSet;

use tartan_dataplane::policy::Direction::{Egress, Ingress};
use tartan_dataplane::policy::{
    AddressSetId, Direction, Epoch, Identity, IdentityId, Judge, Judgement, PeerSet, PeerSetEntry, PeerSetId,
    PeerTier, PolicyKey, PolicyRow, PortClass, Stage,
};
use tartan_dataplane::{KernelState, Key, Row, Step, StepError, diff};
use tartan_kernel::Kernel;

use super::world::{
    addresses, at, create_all, everybody, host, identity, ip, judge, judge_at, judged, member, nft, open,
    own, remotes, remotes_of,
};
use crate::common::{Scratch, change, done, remove};

/// A row of each kind, and the ends of what rows can say.
fn all() -> Vec<Row> {
    let range = |first, last, judgement| (ip(first), ip(last), judgement);
    let (allow, deny) = (Judgement::Allow, Judgement::Deny);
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
    let others = |id, direction, ranges: &[_], otherwise| {
        let ranges = ranges.to_vec();
        Row::Policy(PolicyRow::PeerSet(PeerSet { ranges, ..everybody(id, direction, otherwise) }))
    };
    let denied = |remotes, address| {
        let (remotes, address) = (PeerSetId(remotes), ip(address));
        Row::Policy(PolicyRow::PeerSetEntry(PeerSetEntry { set: remotes, address, judgement: deny }))
    };
    let clients = PortClass::ALL;
    let class = |protocol, first, last, remotes| PortClass {
        protocol,
        first,
        last,
        clients,
        peers: PeerSetId(remotes),
    };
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
        judge(0),
        remotes(1, Ingress, &[]),
        others(2, Ingress, &parts, allow),
        others(3, Egress, &everything, deny),
        member(1, "10.1.0.1"),
        member(1, "fd00::1"),
        denied(2, "0.0.0.0"),
        denied(3, "255.255.255.255"),
        denied(3, "::"),
        identity(7, Ingress, &[(80, 80, 1), (8000, 9000, 2)], 1),
        far(identity(8, Ingress, &[(80, 80, 1)], 2)),
        Row::Policy(PolicyRow::Identity(silent)),
        judged(Ingress, "10.2.0.5", 8),
        judged(Ingress, "10.1.0.5", 7),
        judged(Egress, "10.1.0.5", u64::MAX),
        judged(Ingress, "fd00::5", 7),
        judged(Egress, "fd00::5", u64::MAX),
        own("10.1.0.5"),
        own("fd00::5"),
    ];
    rows.sort_by_key(Row::key);
    rows
}

/// What only policies of Calico and links of the node need.
fn with_hosts() -> Vec<Row> {
    let (allow, deny, undecided) = (Judgement::Allow, Judgement::Deny, Judgement::Undecided);
    let step = |set, judgement| (AddressSetId(set), judgement);
    let tiers = vec![
        PeerTier { steps: vec![step(1, None), step(2, Some(deny))], end: None },
        PeerTier { steps: Vec::new(), end: None },
        PeerTier { steps: vec![step(2, Some(allow)), step(1, Some(deny))], end: Some(allow) },
    ];
    let peers = |row: PeerSet| Row::Policy(PolicyRow::PeerSet(row));
    let by_packet = |id, direction| PeerSet { by_packet: true, ..everybody(id, direction, undecided) };
    let range = vec![(ip("10.0.0.0"), ip("10.0.0.255"), deny), (ip("fd00::"), ip("fd00::f"), undecided)];
    let entry = |set, address, judgement| {
        let (set, address) = (PeerSetId(set), ip(address));
        Row::Policy(PolicyRow::PeerSetEntry(PeerSetEntry { set, address, judgement }))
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
        judge_at(0, &Stage::ALL),
        addresses(1, &[("10.1.0.0", "10.1.0.255"), ("10.1.2.0", "255.255.255.255"), ("fd00::", "fd00::ff")]),
        addresses(2, &[("0.0.0.0", "0.0.0.0"), ("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff")]),
        addresses(3, &[]),
        peers(PeerSet { is_logged: true, ..everybody(20, Ingress, deny) }),
        peers(PeerSet { is_logged: true, tiers: tiers.clone(), ..everybody(21, Ingress, allow) }),
        peers(PeerSet { tiers, ..everybody(22, Egress, allow) }),
        peers(PeerSet { ranges: range, is_logged: true, ..by_packet(23, Ingress) }),
        peers(by_packet(24, Egress)),
        entry(21, "10.1.0.1", allow),
        entry(23, "10.1.0.1", allow),
        entry(23, "10.1.0.2", undecided),
        entry(23, "fd00::2", deny),
        with_ports(identity(30, Ingress, &[], 20), &typed),
        with_ports(identity(31, Ingress, &[], 21), &by_client),
        at(Stage::Forwarded, identity(32, Ingress, &[(80, 80, 20)], 20)),
        at(Stage::Forwarded, identity(33, Egress, &[], 22)),
        at(Stage::BeforeDnat, with_ports(identity(34, Ingress, &[], 23), &typed)),
        at(Stage::Untracked, with_ports(identity(35, Ingress, &[], 23), &by_client)),
        at(Stage::Untracked, identity(36, Egress, &[(53, 53, 24)], 24)),
        identity(37, Egress, &[], 22),
        judged(Ingress, "10.1.0.5", 31),
        own("10.1.0.5"),
        host(Stage::Local, Ingress, None, 30),
        host(Stage::Local, Ingress, Some("eth0"), 31),
        host(Stage::Local, Egress, Some("br-1.2"), 37),
        host(Stage::Forwarded, Ingress, None, 32),
        host(Stage::Forwarded, Egress, Some("eth0"), 33),
        host(Stage::BeforeDnat, Ingress, Some("eth0"), 34),
        host(Stage::Untracked, Ingress, None, 35),
        host(Stage::Untracked, Egress, Some("a-name-of-15-le"), 36),
        open(Ingress, "0.0.0.0/0", 6, Some(22)),
        open(Ingress, "10.1.0.0/16", 1, None),
        open(Egress, "::/0", 17, Some(53)),
        open(Egress, "2001:db8::7/128", 6, Some(2379)),
    ];
    for row in &mut rows {
        if let Row::Policy(PolicyRow::HostJudged(row)) = row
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

/// The same identity, but with these ports.
fn with_ports(mut row: Row, ports: &[PortClass]) -> Row {
    if let Row::Policy(PolicyRow::Identity(identity)) = &mut row {
        identity.ports = ports.to_vec();
    }
    row
}

/// The same identity, but of pods of other nodes.
fn far(mut row: Row) -> Row {
    if let Row::Policy(PolicyRow::Identity(identity)) = &mut row {
        identity.is_remote = true;
    }
    row
}

/// Takes in what the kernel told.
fn follow(kernel: &mut Kernel, host: &mut KernelState) -> bool {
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

/// Plans and takes steps until nothing is left to do.
fn settle(kernel: &mut Kernel, host: &mut KernelState, want: &[Row]) {
    for _ in 0..3 {
        let steps = diff(&want.iter().cloned().collect(), host);
        let steps: Vec<Step> =
            steps.into_iter().filter(|step| matches!(step.key(), Key::Policy(_))).collect();
        kernel.apply(&steps);
        follow(kernel, host);
    }
}

#[test]
fn rows_are_read_as_they_were_written() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    assert_eq!(policies(&host), []);
    done(&mut kernel, &create_all(&all()));
    assert_eq!(read(&mut kernel), all());
    // The driver reports what it wrote itself.
    assert!(!follow(&mut kernel, &mut host));
    assert_eq!(policies(&host), all());
    let (listed, text) = nft(&scratch, &["list", "ruleset"]);
    assert!(listed, "{text}");
    // One by one they go, and nothing else with them.
    let mut left = all();
    while let Some(row) = left.pop() {
        done(&mut kernel, &[remove(row)]);
        assert_eq!(read(&mut kernel), left);
        follow(&mut kernel, &mut host);
        assert_eq!(policies(&host), left);
    }
    let (_, text) = nft(&scratch, &["list", "ruleset"]);
    assert_eq!(text, "");
}

#[test]
fn rows_of_links_of_the_node_are_read_as_they_were_written() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    done(&mut kernel, &create_all(&with_hosts()));
    assert_eq!(read(&mut kernel), with_hosts());
    let (listed, text) = nft(&scratch, &["list", "table", "inet", "tartan-policy"]);
    assert!(listed, "{text}");
    // The first line may name the program that owns the table.
    let (_, inside) = text.split_once('\n').unwrap();
    insta::assert_snapshot!(inside);
    follow(&mut kernel, &mut host);
    let mut left = with_hosts();
    while let Some(row) = left.pop() {
        done(&mut kernel, &[remove(row.clone())]);
        assert_eq!(read(&mut kernel), left, "without {row}");
        follow(&mut kernel, &mut host);
        assert_eq!(policies(&host), left);
    }
}

/// Stages come and go, with everything that only they need.
#[test]
fn a_table_has_the_chains_of_its_stages() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut state = kernel.read(&[]).unwrap();
    let (deny, local) = (remotes(1, Ingress, &[]), identity(2, Ingress, &[], 1));
    let of_stage = |stage| [at(stage, identity(3, Ingress, &[], 1)), host(stage, Ingress, Some("eth0"), 3)];
    let local_link = host(Stage::Local, Ingress, None, 2);
    let wants = [
        vec![judge(0), deny.clone(), local.clone()],
        vec![judge_at(1, &[Stage::Local]), deny.clone(), local.clone(), local_link.clone()],
        [
            vec![judge_at(2, &[Stage::Local, Stage::Forwarded]), deny.clone(), local.clone()],
            vec![local_link.clone(), open(Ingress, "0.0.0.0/0", 6, Some(22))],
            of_stage(Stage::Forwarded).to_vec(),
        ]
        .concat(),
        // One port takes the place of another that it shares connections with.
        vec![
            judge_at(3, &[Stage::Local]),
            deny.clone(),
            local.clone(),
            local_link,
            open(Ingress, "10.0.0.0/8", 6, Some(22)),
        ],
        vec![judge(4), deny, local],
    ];
    for want in wants.iter().chain(wants.iter().rev()) {
        let mut want = want.clone();
        want.sort_by_key(Row::key);
        settle(&mut kernel, &mut state, &want);
        assert_eq!((policies(&state), read(&mut kernel)), (want.clone(), want));
    }
    // The next driver writes what is constant again, and keeps the rest.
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

/// What is there and what comes may touch.
#[test]
fn a_set_of_addresses_changes_by_what_differs() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let rows = |ranges: &[(&str, &str)]| vec![judge(0), addresses(1, ranges), remotes_of(2, Ingress, 1)];
    let first = [("10.0.0.0", "10.0.0.255"), ("10.0.2.0", "10.0.2.255"), ("fd00::", "fd00::1")];
    done(&mut kernel, &create_all(&rows(&first)));
    let mut was = addresses(1, &first);
    for ranges in [
        // One grows to where another began, which is gone.
        &[("10.0.0.0", "10.0.2.9"), ("fd00::", "fd00::1")][..],
        &[("10.0.0.0", "10.0.0.255"), ("10.0.2.0", "255.255.255.255"), ("fd00::", "fd00::1")],
        &[("10.0.2.0", "255.255.255.255")],
        &[],
        &first,
    ] {
        let now = addresses(1, ranges);
        done(&mut kernel, &[change(&was, &now)]);
        assert_eq!(read(&mut kernel), rows(ranges));
        was = now;
    }
}

/// Debian's `nft` can list all of it.
#[test]
fn the_table_reads_as_its_golden_text() {
    let scratch = Scratch::new();
    let rows = [
        judge(0),
        remotes(1, Ingress, &[("10.0.0.0", "10.0.255.255")]),
        member(1, "10.1.0.1"),
        remotes(2, Egress, &[("10.0.0.0", "10.0.255.255"), ("fd00::", "fd00::ffff")]),
        member(2, "fd00:1::1"),
        identity(3, Ingress, &[(80, 80, 1), (8000, 8999, 1)], 1),
        identity(4, Egress, &[], 2),
        far(identity(5, Ingress, &[(80, 80, 1)], 1)),
        judged(Ingress, "10.2.0.5", 5),
        judged(Ingress, "10.1.0.5", 3),
        judged(Egress, "10.1.0.5", 4),
        judged(Ingress, "fd00:1::5", 3),
        own("10.1.0.5"),
        own("fd00:1::5"),
    ];
    done(&mut scratch.kernel(), &create_all(&rows));
    let (listed, text) = nft(&scratch, &["list", "table", "inet", "tartan-policy"]);
    assert!(listed, "{text}");
    insta::assert_snapshot!(text);
}

/// Each row becomes what another want says, in place.
#[test]
fn rows_change_in_place_together() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    settle(&mut kernel, &mut host, &all());
    let mut others = all();
    for row in &mut others {
        let Row::Policy(row) = row else { continue };
        match row {
            PolicyRow::Judge(row) => row.epoch = Epoch::of(9),
            PolicyRow::PeerSet(row) => row.ranges.truncate(1),
            PolicyRow::PeerSetEntry(row) => {
                row.judgement = match row.judgement {
                    Judgement::Deny => Judgement::Allow,
                    _ => Judgement::Deny,
                }
            }
            PolicyRow::Identity(row) => {
                row.ports.pop();
                row.about += "changed";
                row.is_remote = row.direction == Ingress && !row.is_remote;
            }
            PolicyRow::Judged(row) => row.about += " changed",
            PolicyRow::Own(row) => row.is_isolated = false,
            PolicyRow::AddressSet(_)
            | PolicyRow::HostJudged(_)
            | PolicyRow::Open(_)
            | PolicyRow::Station(_) => {}
        }
    }
    for want in [&others, &all(), &all()[..9].to_vec(), &others] {
        settle(&mut kernel, &mut host, want);
        assert_eq!(&policies(&host), want);
        assert_eq!(&read(&mut kernel), want);
    }
    // A table that goes takes everything along.
    settle(&mut kernel, &mut host, &[]);
    assert_eq!((policies(&host), read(&mut kernel)), (Vec::new(), Vec::new()));
}

/// Nothing is changed if one step is refused; each says why, and no pod is let in.
#[test]
fn a_transaction_is_taken_whole_or_not_at_all() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    settle(&mut kernel, &mut host, &all());
    let pods = Scratch::new();
    let token = kernel.adopt(pods.clone_fd());
    let link = Row::Link(crate::common::veth("tt0123456789ab", token, "eth0"));
    let steps = [
        change(&judge(0), &judge(1)),
        remove(member(1, "10.1.0.1")),
        Step::Create { row: judged(Ingress, "10.1.0.6", 99) },
        Step::Create { row: own("10.1.0.6") },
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
    // The model refuses that one, too.
    assert_eq!(host.act(&steps[2]), Err(StepError::NoRuleset));
    // What something leads to stays, in both.
    for row in [remotes(1, Ingress, &[]), identity(7, Ingress, &[], 1)] {
        let step = remove(row);
        assert!(matches!(host.act(&step), Err(StepError::Kernel { errno: libc::EBUSY, .. })));
        assert!(matches!(kernel.apply(&[step])[..], [Err(StepError::Kernel { errno: libc::EBUSY, .. })]));
    }
    // What is gone already need not be taken away.
    done(
        &mut kernel,
        &[remove(member(1, "10.1.0.1")), remove(member(1, "10.1.0.99")), remove(own("fd00::99"))],
    );
    assert!(!read(&mut kernel).contains(&member(1, "10.1.0.1")));
}

/// The next hand takes it over: what it did not write itself it writes anew, and elements stay.
#[test]
fn the_table_is_owned_and_taken_over() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    done(&mut kernel, &create_all(&all()));
    for attempt in [
        &["flush", "ruleset"][..],
        &["delete", "table", "inet", "tartan-policy"],
        &["add", "element", "inet", "tartan-policy", "own_ipv4", "{ 192.0.2.9 }"],
    ] {
        nft(&scratch, attempt);
        assert_eq!(read(&mut kernel), all(), "{attempt:?}");
    }
    // Another hand cannot write it meanwhile.
    let mut second = scratch.kernel();
    let mut found = read(&mut second);
    let taken_over = Judge { intact: false, epoch: Epoch::of(0), stages: BTreeSet::new() };
    assert_eq!(found[0], Row::Policy(PolicyRow::Judge(taken_over)));
    let step = change(&found[0], &judge(1));
    assert!(matches!(second.apply(&[step])[..], [Err(StepError::Kernel { errno: libc::EPERM, .. })]));
    assert_eq!(read(&mut kernel), all());
    drop(kernel);
    let mut host = second.read(&[]).unwrap();
    found.splice(..1, [judge(1)]);
    settle(&mut second, &mut host, &found);
    assert_eq!((policies(&host), read(&mut second)), (found.clone(), found));
}

/// On a kernel whose tables cannot be owned, what others do to them is told, and undone.
#[test]
fn what_others_do_is_seen_and_undone() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    kernel.own_no_tables();
    let mut host = kernel.read(&[]).unwrap();
    let table = "inet tartan-policy";
    for damage in [
        "flush ruleset".to_owned(),
        format!("delete table {table}"),
        format!("flush chain {table} forward"),
        format!("flush set {table} now"),
        format!("add element {table} now {{ 0x77770000 }}"),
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
        format!("add element {table} n4_0000000000000001 {{ 10.1.0.0/24 : return }}"),
        format!("flush map {table} ingress_ipv4"),
    ] {
        settle(&mut kernel, &mut host, &all());
        assert_eq!(policies(&host), all(), "before {damage}");
        let (done, text) = nft(&scratch, &damage.split(' ').collect::<Vec<_>>());
        assert!(done, "{damage}: {text}");
        assert!(follow(&mut kernel, &mut host), "{damage} was not told");
        assert_ne!(policies(&host), all(), "{damage} was not seen");
        settle(&mut kernel, &mut host, &all());
        assert_eq!(policies(&host), all(), "{damage} was not undone");
        assert_eq!(read(&mut kernel), all(), "{damage} was not undone");
        let (_, text) = nft(&scratch, &["list", "ruleset"]);
        assert!(!text.contains("mine") && !text.contains("10.1.0.77"), "{damage}: {text}");
    }
}

/// Where rows are damaged that nobody asks for yet, what leads to them denies all.
#[test]
fn what_is_damaged_stays_shut() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    kernel.own_no_tables();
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
    let found = host.rows.policy(PolicyKey::Judge).unwrap().clone();
    done(&mut kernel, &[change(&Row::Policy(found), &judge(1))]);
    follow(&mut kernel, &mut host);
    for id in [1, 7] {
        let Some(PolicyRow::PeerSet(row)) = host.rows.policy(PolicyKey::PeerSet(PeerSetId(id))) else {
            panic!("{id}: {:?}", policies(&host));
        };
        assert_eq!((row.ranges.len(), row.otherwise), (0, Judgement::Deny));
    }
    let judged = |direction: Direction| host.rows.policy(PolicyKey::Judged(ip("10.1.0.5"), direction));
    assert!(Direction::ALL.iter().all(|direction| judged(*direction).is_some()));
    settle(&mut kernel, &mut host, &all());
    assert_eq!(read(&mut kernel), all());
}
