//! Tests Tartan's rule in Docker's table, which keeps Docker's firewall from dropping pod traffic. The real
//! `iptables-nft` creates and lists the chain.

use tartan_dataplane::firewall::{Interface, PodTraffic, docker_only_rules};
use tartan_dataplane::{Parts, Row, Ruleset, obstacles};
use tartan_kernel::{Kernel, Leftovers, Pins, netns};
use tartan_model::Cidr;

use crate::common::*;

const RULE: &str = "-A FORWARD -m mark --mark 0x2000000/0x2000000 -m comment --comment tartan -j ACCEPT";
/// The iptables command and the pod CIDR for each IP family.
const PROGRAMS: [(&str, &str); 2] = [("iptables-nft", "10.1.0.0/16"), ("ip6tables-nft", "fd00:1::/48")];

fn ruleset() -> Row {
    Row::Ruleset(Ruleset::of(Parts::default()))
}

fn found(kernel: &mut Kernel) -> Row {
    let rows = kernel.read_ruleset().unwrap();
    rows.into_iter().find(|row| matches!(row, Row::Ruleset(_))).unwrap()
}

/// Checks that the kernel reported a change, then repairs the ruleset as the agent would.
#[track_caller]
fn repair(kernel: &mut Kernel, what: &str) {
    assert!(kernel.poll_events().ruleset_stale, "no notification for {what}");
    let damaged = found(kernel);
    assert_ne!(damaged, ruleset(), "{what} was not detected");
    assert!(matches!(&damaged, Row::Ruleset(it) if it.is_outdated), "{what} was blamed on Tartan's tables");
    apply_ok(kernel, &[change(&damaged, &ruleset())]);
    kernel.poll_events();
    assert_eq!(found(kernel), ruleset(), "{what} was not repaired");
}

fn has_marks(scratch: &Scratch) -> bool {
    run_in_netns(scratch, &["nft", "list", "table", "inet", "tartan"]).contains("chain passing {")
}

#[test]
fn the_rule_is_added_once_and_restored() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    apply_ok(&mut kernel, &[create(ruleset())]);
    kernel.poll_events();
    assert!(!has_marks(&scratch));
    for (program, pods) in PROGRAMS {
        let run = |words: &str| {
            let command: Vec<&str> = [program].into_iter().chain(words.split(' ')).collect();
            run_in_netns(&scratch, &command)
        };
        let rules = || run("-S FORWARD").lines().skip(1).map(str::to_owned).collect::<Vec<_>>();
        let drops = |kernel: &mut Kernel| {
            !obstacles(kernel.foreign_chains().unwrap(), &[pods.parse::<Cidr>().unwrap().into()]).is_empty()
        };
        // Create the chains in the same order as Docker does.
        run("-P FORWARD DROP");
        run("-N DOCKER-USER");
        run("-A DOCKER-USER -j RETURN");
        run("-I FORWARD -j DOCKER-USER");
        assert!(drops(&mut kernel));
        repair(&mut kernel, "a new chain");
        assert_eq!(rules(), ["-A FORWARD -j DOCKER-USER", RULE]);
        assert!(!drops(&mut kernel));
        assert!(has_marks(&scratch));

        run("-F FORWARD");
        run("-A FORWARD -j DOCKER-USER");
        repair(&mut kernel, "a flushed chain");
        run(&format!("-I DOCKER-USER -s {pods} -j DROP"));
        assert!(kernel.poll_events().ruleset_stale);
        assert_eq!(found(&mut kernel), ruleset());
        run(&RULE.replace("-A", "-D"));
        repair(&mut kernel, "a deleted rule");
        assert_eq!(rules().len(), 2);
    }
    // A restarted agent recognizes the existing rule and does not add a second one.
    drop(kernel);
    let mut next = scratch.kernel();
    let damaged = found(&mut next);
    apply_ok(&mut next, &[change(&damaged, &ruleset())]);
    let count = |program: &str| run_in_netns(&scratch, &[program, "-S", "FORWARD"]).matches(RULE).count();
    assert_eq!(PROGRAMS.map(|(program, _)| count(program)), [1, 1]);
    apply_ok(&mut next, &[remove(ruleset())]);
    assert_eq!(PROGRAMS.map(|(program, _)| count(program)), [0, 0]);
}

#[test]
fn marking_chain_is_removed_with_docker_chain() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    run_in_netns(&scratch, &["iptables-nft", "-N", "DOCKER-USER"]);
    apply_ok(&mut kernel, &[create(ruleset())]);
    assert!(has_marks(&scratch));
    kernel.poll_events();
    run_in_netns(&scratch, &["nft", "delete", "table", "ip", "filter"]);
    repair(&mut kernel, "a deleted chain");
    assert!(!has_marks(&scratch));
}

/// Finds and removes the rule without an agent, as `tartan uninstall` does.
#[test]
fn uninstall_removes_the_rule() {
    let (scratch, folder) = (Scratch::new(), tempfile::tempdir().unwrap());
    run_in_netns(&scratch, &["iptables-nft", "-N", "DOCKER-USER"]);
    run_in_netns(&scratch, &["iptables-nft", "-A", "FORWARD", "-j", "DOCKER-USER"]);
    apply_ok(&mut scratch.kernel(), &[create(ruleset())]);
    let pins = || Pins::new(folder.path(), None);
    let mut remains = netns::run_in(scratch.fd(), || Leftovers::open(pins())).unwrap().unwrap();
    let all = remains.find().unwrap();
    let names: Vec<String> = all.iter().map(ToString::to_string).collect();
    assert!(names.contains(&"rule in chain FORWARD of table ip filter".to_owned()), "{names:?}");
    assert!(remains.remove(&all).iter().all(Result::is_ok));
    assert_eq!(remains.find().unwrap(), []);
    assert!(!run_in_netns(&scratch, &["iptables-nft", "-S"]).contains("tartan"));
}

#[test]
fn the_rule_moves_after_those_of_docker() {
    for (program, _) in PROGRAMS {
        let scratch = Scratch::new();
        let mut kernel = scratch.kernel();
        let run = |words: &str| run_in_netns(&scratch, &["sh", "-c", &format!("{program} {words}")]);
        for words in ["-N DOCKER-USER", "-N DOCKER", "-A DOCKER-USER -i eth0 -j DROP"] {
            run(words);
        }
        for target in ["DOCKER-USER", "DOCKER", "DROP"] {
            run(&format!("-A FORWARD -j {target}"));
        }
        // Earlier releases put the rule here, where it bypasses the administrator's.
        run(&RULE.replace("-A FORWARD", "-I DOCKER-USER"));
        apply_ok(&mut kernel, &[create(ruleset())]);
        kernel.poll_events();
        assert_eq!(run("-S FORWARD 3").trim(), RULE);
        assert_eq!(run("-S").matches("tartan").count(), 1);
        // A script has moved the jump behind Tartan's rule.
        run("-D FORWARD 1");
        run("-I FORWARD 3 -j DOCKER-USER");
        assert!(kernel.poll_events().ruleset_stale);
        let damaged = found(&mut kernel);
        apply_ok(&mut kernel, &[change(&damaged, &ruleset())]);
        assert_eq!(run("-S FORWARD 2").trim(), "-A FORWARD -j DOCKER-USER");
        assert_eq!(run("-S").matches("tartan").count(), 1);
    }
}

#[test]
fn rules_that_name_only_dockers_networks_are_found() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    run_in_netns(&scratch, &["iptables-nft", "-N", "DOCKER-USER"]);
    run_in_netns(&scratch, &["iptables-nft", "-P", "FORWARD", "DROP"]);
    let cases: [(&[&str], usize); 8] = [
        (&["-i eth0 -o docker0 -j DROP"], 1),
        (&["-o br-+ -j REJECT"], 1),
        (&["-d 172.16.0.0/12 -j DROP"], 1),
        (&["-d 172.16.0.0/12 -j DROP", "-d 10.0.0.0/8 -j DROP"], 0),
        (&["-i eth0 -o docker0 -j DROP", "-i eth0 -o tartan+ -j DROP"], 0),
        (&["-o docker0 -j RETURN"], 0),
        (&["-o br-lan -j DROP"], 0),
        (&["-i docker0 -o docker0 -j DROP"], 0),
    ];
    let [subnet, pool] = ["172.17.0.0/16", "10.1.0.0/16"].map(|text| text.parse::<Cidr>().unwrap());
    for (rules, expected) in cases {
        run_in_netns(&scratch, &["iptables-nft", "-F"]);
        for rule in rules {
            run_in_netns(&scratch, &["sh", "-c", &format!("iptables-nft -A DOCKER-USER {rule}")]);
        }
        kernel.poll_events();
        let found = docker_only_rules(kernel.foreign_chains().unwrap(), &[subnet], &[pool]);
        assert_eq!(found.len(), expected, "{rules:?}: {found:?}");
    }
}

#[test]
fn drops_by_uplink_or_connection_state_are_found() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let egress = Interface::Named("eth0".parse().unwrap());
    let traffic = [PodTraffic { pool: "10.1.0.0/16".parse().unwrap(), egress, direct: None }];
    for (test, is_dropped) in [
        ("! -o tartan+", true),
        ("-o eth0", true),
        ("-m conntrack --ctstate NEW", true),
        ("-o eth1", false),
        ("-m conntrack --ctstate INVALID", false),
        ("-i eth0 -m conntrack --ctstate NEW", false),
    ] {
        let script = format!(
            "iptables-nft -F; iptables-nft -A FORWARD -p icmp -j ACCEPT; iptables-nft -A FORWARD {test} -j DROP"
        );
        run_in_netns(&scratch, &["sh", "-ec", &script]);
        kernel.poll_events();
        let found = obstacles(kernel.foreign_chains().unwrap(), &traffic);
        assert_eq!(
            found.iter().any(|it| it.to_string().starts_with("rule 2 in chain FORWARD")),
            is_dropped,
            "{test}"
        );
    }
}
