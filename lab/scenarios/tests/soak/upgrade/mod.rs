//! Upgrades the Debian package of the previous release on two hosts and returns to it, while their pods exchange packets.

mod traffic;

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_scenarios::package::{PACKAGE, pack};
use tartan_scenarios::{lock, previous_release, programs};
use tartan_vm::{Cache, Machine, Release};
use tempfile::TempDir;

use traffic::{RESOLVER, Traffic};

/// Shell functions for the hosts.
const FUNCTIONS: &str = include_str!("hosts.sh");
/// Environment variable with the path of a package to test. By default, a package is made from the test build.
const PACKAGE_VARIABLE: &str = "TARTAN_PACKAGE";
/// Networks whose packets stay in the kernel. With encryption, `weave` would use the sleeve on kernels without ESP.
const NETWORKS: [&str; 4] =
    ["preset: flannel", "preset: canal", "preset: calico", "preset: weave, encryption: \"off\""];
/// How long the probes run before, between and after the changes of packages.
const PHASE: Duration = Duration::from_secs(3);

/// The hosts `n1` and `n2`, and the outside host, which is their switch and their gateway.
struct Site {
    hosts: [Machine; 2],
    outside: Machine,
    /// The directory that both hosts see as `/site`.
    shared: TempDir,
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn package() {
    let _lock = lock();
    let packed = pack(&programs());
    let new = std::env::var_os(PACKAGE_VARIABLE).map_or(packed.path().join(PACKAGE), Into::into);
    let Some(old) = previous_release::programs() else { return };
    for spec in NETWORKS {
        let start = Instant::now();
        let site = Site::start(&old.join(PACKAGE), &new);
        let sent = change_under_traffic(&site, spec);
        let what = format!("Package upgrade from and downgrade to {}, `{spec}`", previous_release::VERSION);
        crate::row(&what, &format!("0 of {sent} lost"), "0 lost", start);
    }
}

/// Upgrades one host after the other, and then downgrades them. Asserts that no probe is lost, and returns their number.
fn change_under_traffic(site: &Site, spec: &str) -> u64 {
    run(&site.hosts[0], &format!("create_network '{spec}, trustedResolvers: [{RESOLVER}]'"));
    site.on_both("eventually tartan status");
    let has_policy = spec != NETWORKS[0];
    let mut traffic = Traffic::between_pods(site);
    if has_policy {
        traffic.add_policy(site);
    }
    traffic.add_service(site);
    if has_policy {
        traffic.add_rule_by_name(site);
    }
    sleep(PHASE);
    for package in ["new", "old"] {
        for host in &site.hosts {
            println!("{:?}: installing the {package} package", traffic.age());
            run(host, &format!("change_package /site/{package}.deb"));
            traffic.look_up_new_name(site);
            sleep(PHASE);
        }
        site.on_both(&format!("add_pod {package}; reach_servers {package}"));
    }
    traffic.assert_none_lost()
}

impl Site {
    /// Starts the machines, and installs the earlier package.
    fn start(old: &Path, new: &Path) -> Site {
        let cache = Cache::of_user().unwrap();
        let shared = tempfile::tempdir().unwrap();
        fs::copy(old, shared.path().join("old.deb")).unwrap();
        fs::copy(new, shared.path().join("new.deb")).unwrap();
        let start = |name| Machine::start_in_site(&cache, Release::Trixie, name, shared.path()).unwrap();
        let hosts = ["n1", "n2"].map(start);
        let outside = Machine::start(&cache, Release::Trixie, "outside").unwrap();
        outside.switch(&hosts).unwrap();
        run(&outside, "set_up_outside");
        let site = Site { hosts, outside, shared };
        site.on_both("install_old");
        site
    }

    fn outside_netns(&self) -> PathBuf {
        self.outside.path("/proc/1/ns/net")
    }

    #[track_caller]
    fn on_both(&self, script: &str) {
        for host in &self.hosts {
            run(host, script);
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in &self.hosts {
                println!("{}", fs::read_to_string(host.path("/root/tartand.log")).unwrap_or_default());
            }
        }
    }
}

/// Runs a script that must succeed, and returns its output.
#[track_caller]
fn run(host: &Machine, script: &str) -> String {
    let ran = host.run(&format!("{FUNCTIONS}\n{script}")).unwrap();
    assert!(ran.status.success(), "{script}\n{ran:?}");
    String::from_utf8(ran.stdout).unwrap()
}
