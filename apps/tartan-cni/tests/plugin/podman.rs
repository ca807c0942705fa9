//! Tests that run the plugin as podman 5 does.

use std::path::Path;
use std::process::Command;
use std::thread::{sleep, spawn};
use std::time::Duration;

use serde_json::{Value, json};
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};
use tartan_rpc::DelQueue;
use tartan_testkit::{lacks_host_users, lacks_namespaces, skip};

use crate::harness::{Agent, Netns, PLUGIN, PluginOutput, added, run};

fn call(words: &[&str], input: &Value) -> PluginOutput {
    run(Command::new(PLUGIN).env_clear().args(words), input.to_string().as_bytes())
}

/// Asserts that the plugin failed, and returns its error message.
#[track_caller]
fn error(ran: &PluginOutput) -> String {
    assert_eq!(ran.code, 1, "{}", ran.stdout);
    let answer: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!(answer.as_object().unwrap().len(), 1, "{answer}");
    answer["error"].as_str().unwrap().into()
}

/// Returns the JSON that podman 5.4.2 sends for `podman run --name web --network tartan --rm busybox ip address`.
fn container(socket: &Path) -> Value {
    json!({
        "container_id": "d269f6", "container_name": "web", "port_mappings": null,
        "network": {
            "dns_enabled": false, "driver": "tartan", "id": "5770d2", "internal": false, "ipv6_enabled": false,
            "name": "tartan", "network_interface": null, "options": {"network": "blue", "socket": socket},
            "ipam_options": {"driver": "none"}, "subnets": null, "routes": null, "network_dns_servers": null},
        "network_options": {
            "aliases": ["d269f6"], "interface_name": "eth0", "static_ips": null, "static_mac": null, "options": null},
    })
}

#[test]
fn setup_deletes_stale_interface_before_adding() {
    if lacks_namespaces() {
        return;
    }
    let agent = Agent::choosing(|request| match request {
        Request::Del(_) => {
            Answer::Error(Failure { code: FailureCode::NotFound, message: "no such interface".into() })
        }
        _ => {
            let Answer::Ok(mut value) = added() else { panic!("an answer") };
            value["name_servers"] = json!(["169.254.1.53"]);
            Answer::Ok(value)
        }
    });
    let netns = Netns::new();
    let ran = call(&["setup", netns.text()], &container(&agent.socket()));
    assert_eq!(ran.code, 0, "{}", ran.stdout);
    insta::assert_snapshot!(ran.stdout, @r#"
        {
          "dns_search_domains": [
            "tartan"
          ],
          "dns_server_ips": [
            "169.254.1.53"
          ],
          "interfaces": {
            "eth0": {
              "mac_address": "02:00:00:00:00:02",
              "subnets": [
                {
                  "gateway": "10.244.1.1",
                  "ipnet": "10.244.1.2/24"
                },
                {
                  "gateway": "fd00:10:244:1::1",
                  "ipnet": "fd00:10:244:1::2/64"
                }
              ]
            }
          }
        }
        "#);
    let asked = agent.asked();
    let [(Request::Del(del), None), (Request::Add(add), Some(inode))] = asked.as_slice() else {
        panic!("{asked:?}")
    };
    assert_eq!((&del.key, *inode), (&add.key, netns.inode));
    assert_eq!((add.pod.to_string().as_str(), add.network.as_str()), ("default/web", "blue"));
}

/// Simulates a boot, when not even the socket's folder exists yet. The agent starts later than a CNI DEL would wait.
#[test]
fn setup_waits_for_the_first_agent() {
    if lacks_namespaces() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("run/tartand.sock");
    let container = container(&socket);
    let netns = Netns::new();
    let path = netns.text().to_owned();
    let setup = spawn(move || call(&["setup", &path], &container));
    sleep(Duration::from_secs(4));
    let agent = Agent::answering_at(added(), &socket);
    let ran = setup.join().unwrap();
    assert_eq!(ran.code, 0, "{}", ran.stdout);
    assert!(matches!(agent.asked().as_slice(), [(Request::Del(_), None), (Request::Add(_), Some(_))]));
}

#[test]
fn refusals_name_the_reason() {
    if lacks_namespaces() {
        return;
    }
    let netns = Netns::new();
    let failing = |message: &str| {
        let message = message.to_owned();
        Agent::choosing(move |request| match request {
            Request::Add(_) => {
                Answer::Error(Failure { code: FailureCode::Invalid, message: message.clone() })
            }
            _ => Answer::Ok(Value::Null),
        })
    };
    let setup = |agent: &Agent| error(&call(&["setup", netns.text()], &container(&agent.socket())));
    assert_eq!(setup(&failing("no block is free")), "pod default/web: no block is free");
    let agent = failing("");
    let elsewhere = error(&call(&["setup", "/proc/self/ns/net"], &container(&agent.socket())));
    assert!(elsewhere.contains("is the host's own network namespace"), "{elsewhere}");
    assert!(error(&call(&["update"], &Value::Null)).starts_with("\"update\" is not supported"));
    assert!(agent.asked().is_empty());
}

#[test]
fn teardown_without_an_agent_is_queued() {
    let agent = Agent::answering(Answer::Ok(Value::Null));
    let teardown = |socket: &Path| {
        let ran = call(&["teardown", "/run/netns/that-is-gone"], &container(socket));
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
    };
    teardown(&agent.socket());
    assert!(matches!(agent.asked().as_slice(), [(Request::Del(_), None)]));
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("tartand.sock");
    teardown(&socket);
    let left = DelQueue::beside(&socket).list();
    let [(_, del)] = left.as_slice() else { panic!("{left:?}") };
    assert_eq!(del.key.to_string(), "d269f6/eth0");
}

#[test]
fn create_leaves_the_addresses_to_the_agent() {
    if lacks_host_users() {
        return;
    }
    let network = json!({"name": "blue", "id": "5770d2", "driver": "tartan", "internal": false, "options": {"network": "blue"}});
    let ran = call(&["create"], &network);
    let answer: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!((ran.code, &answer["ipam_options"]), (0, &json!({"driver": "none"})));
    let mut wrong = network;
    wrong["subnets"] = json!([{"subnet": "10.99.0.0/24"}]);
    assert!(error(&call(&["create"], &wrong)).starts_with("--subnet is not supported"));
    let info: Value = serde_json::from_str(&call(&["info"], &Value::Null).stdout).unwrap();
    assert_eq!(info, json!({"version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0"}));
}

#[test]
fn rootless_is_refused_in_one_sentence() {
    let probe = Command::new("unshare").args(["--user", "--map-root-user", "true"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return skip("`unshare` cannot create a user namespace");
    }
    let network = json!({"name": "blue", "id": "5770d2", "driver": "tartan"});
    let container = container(Path::new("/nonexistent/s"));
    for (words, input) in [(["create", ""], network), (["setup", "/run/netns/x"], container)] {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", PLUGIN]).args(words);
        assert_eq!(
            error(&run(&mut command, input.to_string().as_bytes())),
            "rootless podman cannot use Tartan, because its containers are in the user's own network namespace: run podman as root"
        );
    }
}
