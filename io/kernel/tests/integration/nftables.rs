//! Tests the `tartan` nftables tables against a real kernel.

use std::net::IpAddr;

use tartan_dataplane::antispoof::{CONTROL_PORTS, HAIRPIN_PORTS, MACS, NODES, SOURCES, TUNNEL_PORTS, VNIS};
use tartan_dataplane::host_ports::{Forwarding, HAIRPIN};
use tartan_dataplane::masquerade::{CROSS_NETWORK, LOCAL_PODS, MASQUERADED, NOT_MASQUERADED};
use tartan_dataplane::nftables::{ByFamily, TableFamily};
use tartan_dataplane::{KernelState, Key, Parts, Protocol, Row, Ruleset, Step, diff};
use tartan_kernel::Kernel;
use tartan_model::{Attachment, Cidr, Mac, Vni};

use crate::common::{Scratch, ifname, lacks_table_ownership, veth};
use crate::listing::canonical;

fn ruleset() -> Row {
    Row::Ruleset(Ruleset::of(Parts::default()))
}

fn elements() -> Vec<Row> {
    let link = ifname("tt0123456789ab");
    let mac = Mac::from_bytes([2, 0, 0, 0, 0, 1]);
    let source = |table: TableFamily, address| SOURCES.element(table, (link.clone(), mac, ip(address)));
    let mut rows = Vec::new();
    for table in [TableFamily::Bridge, TableFamily::Inet] {
        rows.extend([
            MACS.element(table, (link.clone(), mac)),
            source(table, "10.1.0.2"),
            source(table, "fd00::2"),
            NODES.element(table, (ip("192.0.2.1"),)),
            NODES.element(table, (ip("2001:db8::1"),)),
            TUNNEL_PORTS.element(table, (Protocol::Udp, 8472_u16)),
            CONTROL_PORTS.element(table, (Protocol::Tcp, 8474_u16)),
        ]);
    }
    rows.push(HAIRPIN_PORTS.element(TableFamily::Bridge, (link.clone(), link.clone())));
    rows.push(VNIS.element(TableFamily::Inet, (8472_u16, Vni::try_from(77).unwrap())));
    rows.extend(["10.1.0.2", "fd00::2"].map(|address| LOCAL_PODS.element(TableFamily::Inet, (ip(address),))));
    rows.extend(ranges());
    rows.push(source(TableFamily::Arp, "10.1.0.2"));
    rows
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn pair(sets: &'static ByFamily, from: &str, to: &str) -> Row {
    sets.element(TableFamily::Inet, (from.parse::<Cidr>().unwrap(), to.parse::<Cidr>().unwrap()))
}

/// Returns elements for the interval sets that control masquerading and isolation between networks.
fn ranges() -> Vec<Row> {
    vec![
        pair(&MASQUERADED, "10.1.0.0/16", "0.0.0.0/0"),
        pair(&MASQUERADED, "fd00:1::/48", "::/0"),
        pair(&NOT_MASQUERADED, "10.1.0.0/16", "10.1.0.0/16"),
        pair(&NOT_MASQUERADED, "10.1.0.0/16", "224.0.0.0/4"),
        pair(&NOT_MASQUERADED, "10.1.0.0/16", "255.255.255.255/32"),
        pair(&NOT_MASQUERADED, "fd00:1::/48", "fe80::/10"),
        pair(&CROSS_NETWORK, "10.1.0.0/16", "10.2.0.0/16"),
        pair(&CROSS_NETWORK, "fd00:1::/48", "fd00:2::/48"),
    ]
}

fn ruleset_with(masquerade: bool, isolated: bool) -> Row {
    let parts = Parts { masquerade, isolation: isolated, bridge_policy: isolated, ..Parts::default() };
    Row::Ruleset(Ruleset::of(parts))
}

fn create(rows: &[Row]) -> Vec<Step> {
    rows.iter().map(|row| Step::Create { row: row.clone() }).collect()
}

/// Updates `host` from the kernel's pending notifications.
fn follow(kernel: &mut Kernel, host: &mut KernelState) {
    let notices = kernel.poll_events();
    for notice in notices.rows {
        host.observe(notice);
    }
    if notices.ruleset_stale {
        host.rows.retain(|row| !matches!(row, Row::Ruleset(_) | Row::Element(_)));
        host.rows.extend(kernel.read_ruleset().unwrap());
    }
}

fn filter_rows(host: &KernelState) -> Vec<Row> {
    let ours = |row: &&Row| matches!(row, Row::Ruleset(_) | Row::Element(_));
    host.rows.iter().filter(ours).cloned().collect()
}

fn nft(scratch: &Scratch, args: &[&str]) -> (bool, String) {
    let output = std::process::Command::new("ip")
        .args(["netns", "exec", &scratch.name, "nft"])
        .args(args)
        .output()
        .expect("ip and nft are installed");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// Also checks that Debian's `nft` can list the whole ruleset.
#[test]
fn ruleset_matches_snapshot() {
    let scratch = Scratch::new();
    let answers = scratch.kernel().apply(&create(&[ruleset()]));
    assert_eq!(answers, [Ok(())]);
    let (listed, text) = nft(&scratch, &["list", "ruleset"]);
    assert!(listed, "{text}");
    insta::assert_snapshot!(canonical(&text));
}

/// Also checks that `nft` can list the optional parts of the ruleset and the interval sets.
#[test]
fn masquerading_and_isolation_match_snapshot() {
    let scratch = Scratch::new();
    let answers = scratch.kernel().apply(&create(&[vec![ruleset_with(true, true)], ranges()].concat()));
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    for object in [&["sets"][..], &["chains"]] {
        let (listed, text) = nft(&scratch, &[&["list"], object, &["inet"]].concat());
        assert!(listed, "{text}");
    }
    let mut text = String::new();
    for family in ["ipv4", "ipv6"] {
        for set in ["masquerade", "kept", "across"] {
            text += &nft(&scratch, &["list", "set", "inet", "tartan", &format!("{set}_{family}")]).1;
        }
    }
    for chain in ["way_out", "leave", "outer_in", "outer_out", "outer", "apart", "across", "node"] {
        text += &nft(&scratch, &["list", "chain", "inet", "tartan", chain]).1;
    }
    for (family, chain) in [("inet", "seen_by_ip"), ("bridge", "frames"), ("bridge", "unjudged")] {
        text += &nft(&scratch, &["list", "chain", family, "tartan", chain]).1;
    }
    insta::assert_snapshot!(text);
}

/// Optional parts are added and removed in place, so set elements and counters are preserved.
#[test]
fn optional_parts_are_added_and_removed() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    let mut all: Vec<Row> = [vec![ruleset()], elements()].concat();
    all.sort_by_key(Row::key);
    let chains = |scratch: &Scratch| {
        let (listed, text) = nft(scratch, &["list", "table", "inet", "tartan"]);
        assert!(listed, "{text}");
        [text.contains("chain way_out {"), text.contains("chain apart {")]
    };
    for (masquerade, isolated) in [(false, false), (true, false), (true, true), (false, true), (false, false)]
    {
        all[0] = ruleset_with(masquerade, isolated);
        settle(&mut kernel, &mut host, &all);
        assert_eq!(filter_rows(&host), all);
        assert_eq!(chains(&scratch), [masquerade, isolated]);
    }
    all[0] = ruleset_with(true, true);
    settle(&mut kernel, &mut host, &all);
    drop(kernel);
    // A restarted agent keeps the existing parts until it knows which ones are needed.
    let mut next = scratch.kernel();
    let mut host = next.read(&[]).unwrap();
    let parts = Parts { masquerade: true, isolation: true, bridge_policy: true, ..Parts::default() };
    let found = Ruleset { intact: false, parts: Some(parts), refuses_plain: false, ..Ruleset::default() };
    assert_eq!(host.rows.get(&Key::Ruleset), Some(&Row::Ruleset(found.clone())));
    let unknown =
        Row::Ruleset(Ruleset { intact: true, parts: None, refuses_plain: false, ..Ruleset::default() });
    let answers = next.apply(&[Step::Change { from: Row::Ruleset(found), to: unknown }]);
    assert_eq!(answers, [Ok(())]);
    follow(&mut next, &mut host);
    assert_eq!(filter_rows(&host), all);
}

/// Links are created before the initial sync is complete. Without their tables, pods could forge addresses, and a segment's
/// multicast queries would silence other nodes' bridges.
#[test]
fn tables_of_known_attachments_exist_before_the_parts_are_known() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    // The last case shows that a table stays while the agent does not know all attachments.
    for (known, has_bridge, has_arp) in [
        (None, false, false),
        (Some(Attachment::Bridge), true, false),
        (Some(Attachment::Routed), true, true),
    ] {
        let wanted =
            Ruleset { intact: true, known_attachments: known.into_iter().collect(), ..Ruleset::default() };
        settle(&mut kernel, &mut host, &[Row::Ruleset(wanted)]);
        let found = scratch.kernel().read(&[]).unwrap();
        let parts = Parts { no_bridged_pods: !has_bridge, no_routed_pods: !has_arp, ..Parts::default() };
        let expected = Ruleset { intact: false, ..Ruleset::of(parts) };
        assert_eq!(found.rows.get(&Key::Ruleset), Some(&Row::Ruleset(expected)), "{known:?}");
    }
}

/// A single transaction can redirect a host port to another pod.
#[test]
fn host_ports_are_updated_and_listed_by_nft() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    let port = |address: Option<&str>, to: &str| {
        let (address, to) = (address.map(|address| address.parse().unwrap()), to.parse().unwrap());
        Forwarding { protocol: Protocol::Tcp, address, port: 8080, to }.row()
    };
    let parts = Parts { host_ports: true, ..Parts::default() };
    for last in [2, 3, 2] {
        let (ipv4, ipv6) = (format!("10.1.0.{last}"), format!("fd00::{last}"));
        let mut all = vec![
            Row::Ruleset(Ruleset::of(parts)),
            port(None, &format!("{ipv4}:80")),
            port(None, &format!("[{ipv6}]:80")),
            port(Some("192.0.2.1"), &format!("{ipv4}:81")),
            port(Some("2001:db8::1"), &format!("[{ipv6}]:81")),
            HAIRPIN.element(TableFamily::Inet, (ip(&ipv4), ip(&ipv4))),
            HAIRPIN.element(TableFamily::Inet, (ip(&ipv6), ip(&ipv6))),
        ];
        all.sort_by_key(Row::key);
        settle(&mut kernel, &mut host, &all);
        assert_eq!(filter_rows(&host), all);
        assert_eq!(filter_rows(&kernel.read(&[]).unwrap()), all);
    }
    let (listed, text) = nft(&scratch, &["list", "table", "inet", "tartan"]);
    for part in [
        "tcp . 8080 : 10.1.0.2 . 80",
        "192.0.2.1 . tcp . 8080 : 10.1.0.2 . 81",
        "fib daddr type local goto to_host_port",
        "map @any_host_ports_ipv6",
        "ip saddr 127.0.0.0/8 oifname \"tt*\" goto leave",
    ] {
        assert!(listed && text.contains(part), "{part}: {text}");
    }
    settle(&mut kernel, &mut host, &[ruleset()]);
    assert_eq!(filter_rows(&host), [ruleset()]);
    assert!(!nft(&scratch, &["list", "table", "inet", "tartan"]).1.contains("type nat"));
}

/// The old and the new range overlap, and are swapped in one transaction.
#[test]
fn range_replaces_overlapping_range() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    let kept = |to| pair(&NOT_MASQUERADED, "10.1.0.0/16", to);
    for to in ["192.168.0.0/24", "192.168.0.0/16", "192.168.0.0/24", "0.0.0.0/0"] {
        let all = vec![ruleset_with(true, false), kept(to)];
        settle(&mut kernel, &mut host, &all);
        assert_eq!(filter_rows(&host), all);
        assert_eq!(filter_rows(&kernel.read(&[]).unwrap()), all);
    }
}

#[test]
fn ruleset_round_trips_and_is_owned() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    assert_eq!(filter_rows(&host), []);
    // Adding an element fails while its set does not exist.
    let answers = kernel.apply(&create(&elements()[..1]));
    assert_eq!(answers, [Err(tartan_dataplane::StepError::NoRuleset)]);
    let all: Vec<Row> = [vec![ruleset()], elements()].concat();
    let answers = kernel.apply(&create(&all));
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    follow(&mut kernel, &mut host);
    let mut sorted = all.clone();
    sorted.sort_by_key(Row::key);
    assert_eq!(filter_rows(&host), sorted);
    assert_eq!(filter_rows(&kernel.read(&[]).unwrap()), sorted);
    let (listed, text) = nft(&scratch, &["list", "ruleset"]);
    assert!(listed, "{text}");
    if lacks_table_ownership() {
        return;
    }
    // Other processes cannot change the tables.
    let (done, text) = nft(&scratch, &["flush", "ruleset"]);
    assert_eq!(filter_rows(&kernel.read(&[]).unwrap()), sorted, "{done} {text}");
    let (done, text) = nft(&scratch, &["add", "element", "inet", "tartan", "nodes_ipv4", "{ 192.0.2.9 }"]);
    assert!(!done, "{text}");
    // A restarted agent takes over the tables. It rewrites the chains and keeps the elements.
    drop(kernel);
    let mut next = scratch.kernel();
    let mut host = next.read(&[]).unwrap();
    assert_eq!(
        host.rows.get(&Key::Ruleset),
        Some(&Row::Ruleset(Ruleset {
            intact: false,
            parts: Some(Parts::default()),
            refuses_plain: false,
            ..Ruleset::default()
        }))
    );
    assert_eq!(filter_rows(&host).len(), sorted.len());
    let found = host.rows.get(&Key::Ruleset).unwrap().clone();
    let answers = next.apply(&[Step::Change { from: found, to: ruleset() }]);
    assert_eq!(answers, [Ok(())]);
    follow(&mut next, &mut host);
    assert_eq!(filter_rows(&host), sorted);
    let removed: Vec<Step> = elements().into_iter().map(|row| Step::Remove { row }).collect();
    // Remove twice: removing a missing element succeeds.
    for _ in 0..2 {
        let answers = next.apply(&removed);
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    }
    follow(&mut next, &mut host);
    assert_eq!(filter_rows(&host), [ruleset()]);
}

/// Simulates a kernel without table ownership, where other processes can modify the tables.
#[test]
fn outside_changes_to_unowned_tables_are_detected_and_repaired() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    kernel.disable_table_ownership();
    let mut host = kernel.read(&[]).unwrap();
    let mut all: Vec<Row> = [vec![ruleset()], elements()].concat();
    all.sort_by_key(Row::key);
    for damage in [
        "flush ruleset",
        "delete table inet tartan",
        "flush chain bridge tartan pods",
        "insert rule inet tartan pods accept",
        "add chain inet tartan mine { type filter hook prerouting priority -400; policy accept; }",
        "add set arp tartan mine { type ifname; }",
        "flush set inet tartan macs",
        "delete element bridge tartan nodes_ipv4 { 192.0.2.1 }",
        "add element bridge tartan nodes_ipv4 { 192.0.2.66 }",
    ] {
        settle(&mut kernel, &mut host, &all);
        assert_eq!(filter_rows(&host), all, "before {damage}");
        let (done, text) = nft(&scratch, &damage.split(' ').collect::<Vec<_>>());
        assert!(done, "{damage}: {text}");
        follow(&mut kernel, &mut host);
        assert_ne!(filter_rows(&host), all, "{damage} was not detected");
        settle(&mut kernel, &mut host, &all);
        assert_eq!(filter_rows(&host), all, "{damage} was not repaired");
        assert_eq!(filter_rows(&kernel.read(&[]).unwrap()), all, "{damage} was not repaired");
    }
}

/// Plans and applies steps for three rounds, which is enough to reach the desired rows.
fn settle(kernel: &mut Kernel, host: &mut KernelState, want: &[Row]) {
    for _ in 0..3 {
        let steps = diff(&want.iter().cloned().collect(), host);
        let steps: Vec<Step> = steps.into_iter().filter(|step| is_filter(&step.key())).collect();
        kernel.apply(&steps);
        follow(kernel, host);
    }
}

fn is_filter(key: &Key) -> bool {
    matches!(key, Key::Ruleset | Key::Element(_))
}

/// Simulates a restart on a kernel without table ownership. Existing elements must be kept, even though the new
/// agent has not requested them yet.
#[test]
fn elements_survive_restart_even_if_tables_are_recreated() {
    let scratch = Scratch::new();
    for damage in ["", "add chain inet tartan mine", "add set arp tartan mine { type ifname; }"] {
        let mut kernel = scratch.kernel();
        kernel.disable_table_ownership();
        let all: Vec<Row> = [vec![ruleset()], elements()].concat();
        assert!(kernel.apply(&create(&all)).iter().all(Result::is_ok));
        drop(kernel);
        if !damage.is_empty() {
            let (done, text) = nft(&scratch, &damage.split(' ').collect::<Vec<_>>());
            assert!(done, "{damage}: {text}");
        }
        let mut next = scratch.kernel();
        let mut host = next.read(&[]).unwrap();
        let found = host.rows.get(&Key::Ruleset).unwrap().clone();
        assert_eq!(next.apply(&[Step::Change { from: found, to: ruleset() }]), [Ok(())], "{damage}");
        follow(&mut next, &mut host);
        let mut sorted = all;
        sorted.sort_by_key(Row::key);
        assert_eq!(filter_rows(&host), sorted, "{damage}");
        let gone = host.rows.get(&Key::Ruleset).unwrap().clone();
        assert_eq!(next.apply(&[Step::Remove { row: gone }]), [Ok(())]);
    }
}

/// A pod's link must not be created if its anti-spoofing elements cannot be written.
#[test]
fn pod_link_is_not_created_without_its_guard() {
    if lacks_table_ownership() {
        return;
    }
    let scratch = Scratch::new();
    let mut owner = scratch.kernel();
    assert_eq!(owner.apply(&create(&[ruleset()])), [Ok(())]);
    // Another socket owns the tables, so this one cannot add elements.
    let mut kernel = scratch.kernel();
    let pods = Scratch::new();
    let token = kernel.adopt(pods.clone_fd());
    let link = Row::Link(veth("tt0123456789ab", token, "eth0"));
    let answers = kernel.apply(&create(&[elements()[0].clone(), link.clone()]));
    assert!(answers.iter().all(Result::is_err), "{answers:?}");
    assert_eq!(kernel.read(&[]).unwrap().rows.get(&link.key()), None);
    drop(owner);
    let answers = kernel.apply(&create(&[ruleset(), elements()[0].clone(), link.clone()]));
    assert_eq!(answers, [Ok(()), Ok(()), Ok(())]);
}
