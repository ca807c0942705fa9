//! Upgrades the Debian packages of commits 54023dff and 24696540 on two hosts, while their pods exchange packets.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use tartan_scenarios::package::{PACKAGE, pack};
use tartan_scenarios::{EarlierBuild, lock, programs, wait_until};
use tartan_vm::{Cache, Machine, Release};

/// Shell functions for the hosts.
const FUNCTIONS: &str = include_str!("upgrade.sh");
/// Environment variable with the path of a package to test. By default, a package is made from the test build.
const PACKAGE_VARIABLE: &str = "TARTAN_PACKAGE";
/// Networks whose packets stay in the kernel. With encryption, `weave` would use the sleeve on kernels without ESP.
const NETWORKS: [&str; 4] =
    ["preset: flannel", "preset: canal", "preset: calico", "preset: weave, encryption: \"off\""];
/// Number of replies that every probe must receive before, between and after the upgrades.
const REPLIES_PER_PHASE: usize = 1500;

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn package() {
    let (Some(first), Some(second)) =
        (EarlierBuild::FourPresets.package(), EarlierBuild::Release0_2.package())
    else {
        return;
    };
    let _lock = lock();
    let packed = pack(&programs());
    let new = std::env::var_os(PACKAGE_VARIABLE).map_or(packed.path().join(PACKAGE), Into::into);
    for ((commit, old), spec) in [("54023dff", &first), ("24696540", &second)]
        .into_iter()
        .flat_map(|old| NETWORKS.map(|spec| (old, spec)))
    {
        let start = Instant::now();
        let (sent, lost) = upgrade(spec, &old.join(PACKAGE), &new);
        let what = format!("Package upgrade from commit {commit}, `{spec}`");
        crate::row(&what, &format!("{lost} of {sent} lost"), "0 lost", start);
        assert_eq!(lost, 0, "{what}");
    }
}

/// Returns the numbers of sent and lost probes, within each host and between the hosts, in both families.
fn upgrade(spec: &str, old: &Path, new: &Path) -> (usize, usize) {
    let (cache, site) = (Cache::of_user().unwrap(), tempfile::tempdir().unwrap());
    fs::copy(old, site.path().join("old.deb")).unwrap();
    fs::copy(new, site.path().join("new.deb")).unwrap();
    let hosts =
        ["n1", "n2"].map(|name| Machine::start_in_site(&cache, Release::Trixie, name, site.path()).unwrap());
    let on_both = |script: &str| hosts.iter().for_each(|host| run(host, script));
    hosts[0].connect(&hosts[1]).unwrap();
    on_both("install_old");
    run(&hosts[0], &format!("create_network '{spec}'"));
    on_both("eventually tartan status; add_pod client; add_pod server");
    on_both("start_probes");
    let has_policy = spec != NETWORKS[0];
    if has_policy {
        on_both("start_denied_probes");
    }
    let wait_for_replies = || {
        let before = replies(site.path());
        assert_eq!(before.len(), 8, "two clients, two servers and two families");
        wait_until("every probe gets replies", Duration::from_secs(60), || {
            std::thread::sleep(Duration::from_millis(500));
            replies(site.path())
                .iter()
                .zip(&before)
                .all(|(now, before)| now.len() > before.len() + REPLIES_PER_PHASE)
        });
    };
    wait_for_replies();
    for host in &hosts {
        run(host, concat!("upgrade_to ", env!("CARGO_PKG_VERSION")));
        wait_for_replies();
    }
    on_both(
        "add_pod late; for to in $(cat /site/server-*); do eventually ip netns exec late ping -c1 -W1 $to; done",
    );
    for log in ["denied-n1", "denied-n2"].into_iter().filter(|_| has_policy) {
        let log = fs::read_to_string(site.path().join(log)).unwrap();
        assert!(log.contains("no answer yet"), "the denied probes did not run: {log}");
        assert_eq!(log.lines().find(|line| line.contains(" ttl=")), None, "a denied probe got a reply");
    }
    let probes = replies(site.path());
    let sent: usize = probes.iter().map(|numbers| numbers.last().unwrap()).sum();
    let lost = sent - probes.iter().map(BTreeSet::len).sum::<usize>();
    if lost > 0 {
        for numbers in &probes {
            let missing: Vec<usize> =
                (1..*numbers.last().unwrap()).filter(|it| !numbers.contains(it)).collect();
            println!("lost of {}: {missing:?}", numbers.len());
        }
        hosts.iter().for_each(|host| println!("{}", log_of(host)));
    }
    (sent, lost)
}

/// Returns the answered sequence numbers of each probe. They start at 1.
fn replies(site: &Path) -> Vec<BTreeSet<usize>> {
    let logs: BTreeSet<_> =
        fs::read_dir(site.join("probes")).unwrap().map(|log| log.unwrap().path()).collect();
    let number = |line: &str| line.split_once("icmp_seq=")?.1.split_once(" ttl=")?.0.parse().ok();
    logs.iter().map(|log| fs::read_to_string(log).unwrap().lines().filter_map(number).collect()).collect()
}

#[track_caller]
fn run(host: &Machine, script: &str) {
    let ran = host.run(&format!("{FUNCTIONS}\n{script}")).unwrap();
    assert!(ran.status.success(), "{script}\n{ran:?}\n{}", log_of(host));
}

fn log_of(host: &Machine) -> String {
    fs::read_to_string(host.path("/root/tartand.log")).unwrap_or_default()
}
