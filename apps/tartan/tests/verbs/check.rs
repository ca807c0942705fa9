//! Tests of the output and exit codes of `tartan check` and `tartan bundle`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::harness::Agent;

#[test]
fn check_lists_every_check_with_its_result() {
    let ran = Agent::new().tartan(&["check"]);
    assert_eq!(ran.code, 1, "a network has no block: {}", ran.stdout);
    // The command also reports the network managers of the machine that runs the test.
    let mut lines: Vec<&str> = ran.stdout.lines().collect();
    lines.retain(|line| !line.contains("runs here and may reconfigure"));
    insta::assert_snapshot!(lines.join("\n"), @r"
        CHECK             OK    DETAIL
        agent             yes   0.1.0, since 2026-11-23T22:59:32Z
        store             yes   sqlite, connected
        uplink            yes   eth0, MTU 1500
        network default   yes   blocks 10.244.1.0/24
        network blue      no    no address block allocated
        peers             yes   1 of 2 up
        warning           -     peer n3: no answer through vxlan
        health            yes   the kernel matches the desired state
        ");
}

#[test]
fn connectivity_shows_round_trips_and_exits_1_if_a_path_fails() {
    let agent = Agent::new();
    let all = agent.tartan(&["check", "connectivity"]);
    assert_eq!(all.code, 1);
    insta::assert_snapshot!(all.stdout, @r"
        NODE   NETWORK   PATH    FROM         TO           SMALL     MTU    FULL      OK    REASON                                                            LOSS   PATH MTU
        n2     default   vxlan   10.244.1.0   10.244.2.0   0.25 ms   1450   0.50 ms   yes   -                                                                 -      -
        n3     default   vxlan   10.244.1.0   10.244.2.0   0.25 ms   1450   -         no    large packets are lost: 1450 bytes get no answer, small ones do   -      -
        ");
    let one = agent.tartan(&["check", "connectivity", "n2", "-o", "json"]);
    assert_eq!(one.code, 0, "{}", one.stderr);
    let rows: serde_json::Value = serde_json::from_str(&one.stdout).unwrap();
    assert_eq!((&rows[0]["full_ms"], &rows[0]["ok"]), (&0.5.into(), &true.into()));
    let none = agent.tartan(&["check", "connectivity", "n9"]);
    assert!(none.code == 1 && none.stderr.contains("no path to node n9"), "{}", none.stderr);
    assert_eq!(agent.tartan(&["check", "connectivity", "No Name"]).code, 2);
}

#[test]
fn a_bundle_is_private_and_never_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.tar.gz");
    let words = ["bundle", file.to_str().unwrap(), "--config", "/nowhere.toml"];
    let ran = crate::harness::tartan(&words);
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_eq!(ran.stdout.lines().count(), 1, "{}", ran.stdout);
    let listing = std::process::Command::new("tar").arg("tzf").arg(&file).output().unwrap().stdout;
    assert!(String::from_utf8(listing).unwrap().contains("tartand.toml.missing"));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let again = crate::harness::tartan(&words);
    assert!(again.code == 1 && again.stderr.contains("choose another file"), "{}", again.stderr);
}
