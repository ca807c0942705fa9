//! Tests of the commands that show and change the mesh's members, and that create and rotate its password.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::harness::{Agent, tartan};

fn lines(agent: &Agent) -> Vec<String> {
    fs::read_to_string(agent.path("password")).unwrap().lines().map(str::to_owned).collect()
}

fn json_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn a_password_is_printed_once() {
    let passwords = [(); 2].map(|()| tartan(&["encryption", "password"]).stdout);
    assert!(passwords.iter().all(|password| password.trim_end().len() == 31), "{passwords:?}");
    assert_ne!(passwords[0], passwords[1]);
    let printed = json_of(&tartan(&["encryption", "password", "-o", "json"]).stdout);
    assert_eq!(printed["password"].as_str().unwrap().len(), 31);
}

#[test]
fn a_password_file_is_private_and_never_replaced() {
    let agent = Agent::new();
    let ran = agent.tartan(&["encryption", "password", "password"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "wrote password; copy it to the other nodes\n"));
    let mode = fs::metadata(agent.path("password")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let first = lines(&agent);
    assert_eq!(first.len(), 1);
    assert_eq!(agent.tartan(&["encryption", "password", "password"]).code, 2, "the file already exists");
    assert_eq!(lines(&agent), first);

    assert_eq!(agent.tartan(&["encryption", "password", "--next", "password"]).code, 0);
    let both = lines(&agent);
    assert_eq!((both.len(), &both[0]), (2, &first[0]));
    assert_eq!(
        agent.tartan(&["encryption", "password", "--next", "password"]).code,
        2,
        "the file already has two passwords"
    );
    assert_eq!(lines(&agent), both);
    assert_eq!(agent.tartan(&["encryption", "password", "--next", "missing"]).code, 2);
    assert_eq!(agent.tartan(&["encryption", "password", "--next"]).code, 2);
}

#[test]
fn the_password_changes_in_two_steps() {
    let peers = ["n2", "n3"].map(|node| json!({"node": node, "accepts": [1, 2]}));
    let agent = Agent::with_password_test(json!(peers));
    agent.write("password", "old\nnew\n");
    let ran = agent.tartan(&["encryption", "rotate", "-o", "json"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(json_of(&ran.stdout), json!({"file": "password", "action": "switched", "not_ready": []}));
    assert_eq!(lines(&agent)[..2], ["new", "old"]);
    assert_eq!(agent.asked(), ["test-passwords"; 2], "the agent reads the file before and after");

    let ran = agent.tartan(&["encryption", "rotate"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "the previous password is removed from password\n"));
    assert_eq!(lines(&agent), ["new"]);
    let ran = agent.tartan(&["encryption", "rotate"]);
    assert!(ran.code == 2 && ran.stderr.contains("password has no next password"), "{ran:?}");
}

#[test]
fn nothing_changes_until_every_peer_is_ready() {
    let silent = json!({"code": "NoAnswer", "message": "no answer"});
    let agent = Agent::with_password_test(json!([
        {"node": "n2", "accepts": [2, 1]},
        {"node": "n3", "accepts": [1, null]},
        {"node": "n4", "accepts": [null, null], "failure": silent},
    ]));
    agent.write("password", "old\nnew\n");
    let codes = |agent: &Agent| {
        let ran = agent.tartan(&["encryption", "rotate", "-o", "json"]);
        assert_eq!(ran.code, 1, "{ran:?}");
        let peers = json_of(&ran.stdout)["not_ready"].as_array().unwrap().clone();
        peers.iter().map(|peer| json!([peer["node"], peer["code"]])).collect::<Vec<_>>()
    };
    assert_eq!(codes(&agent), [json!(["n3", "NextPasswordMissing"]), json!(["n4", "NoAnswer"])]);
    assert_eq!(lines(&agent), ["old", "new"]);
    let note = "# The second line is the previous password: `tartan encryption rotate` removes it.";
    agent.write("password", format!("new\nold\n{note}\n"));
    assert_eq!(codes(&agent), [json!(["n2", "PreviousPasswordInUse"]), json!(["n4", "NoAnswer"])]);
    assert_eq!(lines(&agent), ["new", "old", note]);
}

#[test]
fn the_mesh_is_shown_and_changed() {
    let agent = Agent::new();
    let ran = agent.tartan(&["mesh", "status"]);
    insta::assert_snapshot!(ran.stdout, @r#"
    mesh 0123456789abcdef0123456789abcdef, created by n1 at 2026-11-23T22:59:32Z
    NODE   STATE   SINCE                  ADDRESS          BLOCKS   IN USE   WHAT TO DO
    n1     alive   2026-11-23T22:59:32Z   192.0.2.1:8474   3840     1        -
    n2     dead    2026-11-24T08:00:00Z   -                256      1        start its agent, or tartan mesh forget n2
    "#);
    let ran = agent.tartan(&["mesh", "status", "-o", "json"]);
    assert_eq!(json_of(&ran.stdout)["members"][1]["state"], "dead");
    assert_eq!(agent.tartan(&["mesh", "connect", "192.0.2.7", "n8:9000"]).code, 0);
    let ran = agent.tartan(&["mesh", "forget", "n2", "--force"]);
    assert!(ran.stdout.contains("block 10.32.7.0/24 of network default was released"), "{}", ran.stdout);
    let connect = json!({"mesh-connect": {"contacts": ["192.0.2.7", "n8:9000"], "leave_mine": false}});
    let forget = json!({"mesh-forget": {"node": "n2", "force": true}});
    assert_eq!(agent.asked()[2..], [connect, forget]);
}

#[test]
fn addresses_of_the_segment_are_listed() {
    insta::assert_snapshot!(Agent::new().tartan(&["macs"]).stdout, @r#"
    MAC                 NODE   POD          SINCE
    02:00:00:00:00:02   n1     default/p1   2026-11-23T23:00:00Z
    02:00:00:00:00:01   n2     -            -
    "#);
}
