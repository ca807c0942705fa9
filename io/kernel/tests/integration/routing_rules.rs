//! Tests routing rules and the routes of Tartan's further routing tables. The tests of the kernel model cover their random
//! combinations with other rows.

use tartan_dataplane::{
    KernelState, Route, RouteTable, RoutingRule, Row, Rows, RulePriority, Scope, StepError, diff,
};
use tartan_kernel::{Kernel, Leftovers, Pins, netns};
use tartan_model::Family;

use crate::common::*;

fn table() -> RouteTable {
    RouteTable::new(8400).unwrap()
}

/// Returns a bridge, and for each family the rules and a default route for one pod.
fn desired() -> Rows {
    let mut rows = vec![Row::Link(bridge("tartan0")), address("tartan0", "10.1.0.1/24", Scope::Global)];
    for (source, dst, gateway) in [("10.1.0.5", "0.0.0.0/0", "10.1.0.9"), ("fd01::5", "::/0", "fd01::9")] {
        let lookup = RoutingRule::Lookup {
            source: source.parse().unwrap(),
            table: table(),
            first: RulePriority::USUAL,
        };
        let rules = [
            RoutingRule::End(lookup.family(), RulePriority::USUAL),
            RoutingRule::SkipUnmarked(lookup.family(), RulePriority::USUAL),
            lookup,
        ];
        rows.extend(rules.map(Row::RoutingRule));
        rows.push(Row::Route(Route { table: table(), ..via(dst, gateway, "tartan0") }));
    }
    rows.into_iter().collect()
}

fn installed() -> (Scratch, Kernel, KernelState) {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut observed = kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &diff(&desired(), &observed));
    assert!(!apply_events(&mut kernel, &mut observed).underlay, "these are not the node's default routes");
    assert_eq!(observed.rows, desired());
    (scratch, kernel, observed)
}

#[test]
fn only_marked_packets_of_the_pod_use_its_table() {
    let (scratch, ..) = installed();
    shell(&scratch, "echo 1 >/proc/sys/net/ipv4/ip_forward; ip -6 address add fd01::1/64 dev tartan0 nodad");
    for (pod, other, server) in [("10.1.0.5", "10.1.0.6", "192.0.2.1"), ("fd01::5", "fd01::6", "2001:db8::1")]
    {
        let uses_table = |source: &str, mark: &str| {
            let script = format!("ip route get {server} from {source} iif tartan0 mark {mark} || true");
            shell(&scratch, &script).contains("table 8400")
        };
        assert!(uses_table(pod, "0x20000000"), "{pod}");
        assert!(uses_table(pod, "0x20004000"), "{pod} with another program's mark too");
        assert!(!uses_table(pod, "0x4000"), "{pod} without the mark");
        assert!(!uses_table(other, "0x20000000"), "{other}");
    }
}

#[test]
fn deleted_rules_and_routes_are_reported_and_restored() {
    let (scratch, mut kernel, mut observed) = installed();
    for damage in [
        "ip -4 rule del priority 8400",
        "ip -6 rule del priority 8401",
        "ip -4 rule del priority 8499",
        "ip -4 route flush table 8400",
        "ip -6 route flush table 8400",
    ] {
        shell(&scratch, damage);
        apply_events(&mut kernel, &mut observed);
        assert_eq!(observed, kernel.read(&[]).unwrap(), "{damage}");
        let steps = diff(&desired(), &observed);
        assert_eq!(steps.len(), 1, "{damage}");
        apply_ok(&mut kernel, &steps);
        apply_events(&mut kernel, &mut observed);
        assert_eq!(observed.rows, desired(), "{damage}");
    }
}

#[test]
fn similar_rules_and_routes_of_other_programs_are_ignored() {
    let (scratch, mut kernel, mut observed) = installed();
    let rule = "from 10.1.0.7 fwmark 0x20000000/0x20000000 lookup 8400";
    for command in [
        format!("ip rule add priority 8401 {rule}"),
        format!("ip rule add priority 8401 {rule} protocol 116 iif lo"),
        format!("ip rule add not priority 8401 {rule} protocol 116"),
        "ip route add default dev tartan0 table 100 protocol 116".into(),
        "ip route add default dev tartan0 table 8401".into(),
    ] {
        shell(&scratch, &command);
        apply_events(&mut kernel, &mut observed);
        assert_eq!(observed.rows, desired(), "{command}");
        assert_eq!(kernel.read(&[]).unwrap().rows, desired(), "{command}");
    }
}

/// A kernel without policy routing reports no rule for the family, like this namespace.
#[test]
fn a_kernel_without_routing_rules_gets_no_route_for_another_table() {
    let scratch = Scratch::new();
    shell(&scratch, "ip -6 rule del priority 0; ip -6 rule del priority 32766");
    let mut kernel = scratch.kernel();
    kernel.read(&[]).unwrap();
    let missing = Err(StepError::NoKernelOptions("CONFIG_IPV6_MULTIPLE_TABLES".into()));
    for (family, dst, expected) in [(Family::Ipv4, "0.0.0.0/0", Ok(())), (Family::Ipv6, "::/0", missing)] {
        let rows = [
            Row::Route(Route { table: table(), ..blackhole(dst) }),
            Row::RoutingRule(RoutingRule::End(family, RulePriority::USUAL)),
        ];
        assert_eq!(kernel.apply(&rows.map(create)), [expected.clone(), expected]);
    }
}

#[test]
fn uninstall_removes_rules_and_tables() {
    let (scratch, mut kernel, _) = installed();
    // Routes on the bridge would be deleted with it.
    apply_ok(&mut kernel, &[create(Row::Route(Route { table: table(), ..blackhole("10.9.0.0/16") }))]);
    let folder = tempfile::tempdir().unwrap();
    let pins = Pins::new(folder.path(), None);
    let mut leftovers = netns::run_in(scratch.fd(), || Leftovers::open(pins)).unwrap().unwrap();
    let found = leftovers.find().unwrap();
    assert!(leftovers.remove(&found).iter().all(Result::is_ok));
    assert_eq!(rows(&mut kernel), []);
}
