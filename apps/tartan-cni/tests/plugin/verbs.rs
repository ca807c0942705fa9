//! Tests of CHECK, GC, the options of ADD, and the plugin's behavior while the agent is down.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;
use std::sync::Once;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::cni::Del;
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};
use tartan_rpc::DelQueue;
use tartan_testkit::lacks_namespaces;

use crate::harness::{Agent, Call, Netns, PLUGIN, PluginOutput, added, conf};

fn result(netns: &Netns) -> Value {
    json!({
        "cniVersion": "1.1.0",
        "interfaces": [{"name": "tt0123456789ab", "mac": "02:00:00:00:00:01"},
            {"name": "eth0", "mac": "02:00:00:00:00:02", "mtu": 1450, "sandbox": netns.text()}],
        "ips": [{"address": "10.244.1.2/32", "gateway": "169.254.1.1", "interface": 1}],
        "routes": [{"dst": "0.0.0.0/0", "gw": "169.254.1.1"}],
    })
}

fn ok() -> Agent {
    Agent::answering(Answer::Ok(Value::Null))
}

#[test]
fn check_sends_the_previous_result_to_the_agent() {
    if lacks_namespaces() {
        return;
    }
    let (agent, netns) = (ok(), Netns::new());
    for version in ["0.4.0", "1.0.0", "1.1.0"] {
        let mut conf = agent.conf(version);
        conf["prevResult"] = result(&netns);
        let ran = Call::new("CHECK", &conf).with("CNI_NETNS", netns.text()).run();
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
        let asked = agent.asked();
        assert_eq!(asked[0].1, Some(netns.inode));
        let expected = json!({"check": {"key": {"container": "c0ffee", "interface": "eth0"}, "listed": {
            "mac": "02:00:00:00:00:02", "mtu": 1450, "addresses": ["10.244.1.2/32"],
            "routes": [{"dst": "0.0.0.0/0", "gw": "169.254.1.1"}]}}});
        assert_eq!(serde_json::to_value(&asked[0].0).unwrap(), expected);
    }
}

#[test]
fn check_needs_version_0_4_0_and_a_result_that_lists_the_interface() {
    if lacks_namespaces() {
        return;
    }
    let (agent, netns) = (ok(), Netns::new());
    let check = |version: &str, result: Value| {
        let mut conf = agent.conf(version);
        conf["prevResult"] = result;
        Call::new("CHECK", &conf).with("CNI_NETNS", netns.text()).run().error()
    };
    insta::assert_snapshot!(format!("{:?}", check("0.3.1", result(&netns))), @r#"(1, "CHECK requires CNI version 0.4.0, but the configuration has version 0.3.1")"#);
    insta::assert_snapshot!(format!("{:?}", check("1.0.0", Value::Null)), @r#"(7, "pod team/web-0: a CHECK needs prevResult, the result of the ADD")"#);
    insta::assert_snapshot!(format!("{:?}", check("1.0.0", json!({}))), @r#"(7, "pod team/web-0: prevResult lists no interface eth0 of this container")"#);
    let mut wrong = result(&netns);
    wrong["ips"][0]["address"] = "10.244.1.300/32".into();
    let (code, msg) = check("1.0.0", wrong);
    assert!(
        code == 7 && msg.starts_with("pod team/web-0: prevResult: ips[0] cannot be read: "),
        "{code} {msg}"
    );
    assert!(agent.asked().is_empty());
}

#[test]
fn check_reports_first_difference_in_msg_and_others_in_details() {
    if lacks_namespaces() {
        return;
    }
    let netns = Netns::new();
    let agent = Agent::failing(
        FailureCode::Differs,
        "pod team/web-0: address 10.244.1.2/32 on eth0 is missing\npod team/web-0: interface eth0 has MTU 1400, not 1450",
    );
    let mut conf = agent.conf("1.1.0");
    conf["prevResult"] = result(&netns);
    let ran = Call::new("CHECK", &conf).with("CNI_NETNS", netns.text()).run();
    insta::assert_snapshot!(ran.stdout, @r#"
        {
          "cniVersion": "1.1.0",
          "code": 100,
          "details": "pod team/web-0: interface eth0 has MTU 1400, not 1450",
          "msg": "pod team/web-0: address 10.244.1.2/32 on eth0 is missing"
        }
        "#);
    let agent =
        Agent::failing(FailureCode::NotFound, "container c0ffee/eth0: no such interface was added here");
    let mut conf = agent.conf("1.1.0");
    conf["prevResult"] = result(&netns);
    let ran = Call::new("CHECK", &conf).with("CNI_NETNS", netns.text()).run();
    assert_eq!(ran.error().0, 3);
}

#[test]
fn gc_sends_valid_attachments_to_the_agent() {
    let agent = ok();
    let gc = |key: &str, list: Value| {
        let mut conf = agent.conf("1.1.0");
        conf[key] = list;
        let ran =
            Call::new("GC", &conf).without("CNI_CONTAINERID").without("CNI_IFNAME").without("CNI_ARGS").run();
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
        serde_json::to_value(&agent.asked()[0].0).unwrap()
    };
    let list = json!([{"containerID": "c1", "ifname": "eth0"}, {"containerID": "c1", "ifname": "net1"}]);
    let valid = json!([{"container": "c1", "interface": "eth0"}, {"container": "c1", "interface": "net1"}]);
    for key in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
        assert_eq!(gc(key, list.clone()), json!({"gc": {"list": "tartan", "valid": valid}}));
    }
    for none in [json!([]), Value::Null] {
        assert_eq!(gc("cni.dev/valid-attachments", none), json!({"gc": {"list": "tartan", "valid": []}}));
    }
}

#[test]
fn gc_with_missing_or_invalid_list_removes_nothing() {
    let agent = ok();
    let gc = |version: &str, list: Option<Value>| {
        let mut conf = agent.conf(version);
        list.into_iter().for_each(|list| conf["cni.dev/valid-attachments"] = list);
        Call::new("GC", &conf).run().error()
    };
    assert_eq!(gc("1.0.0", Some(json!([]))).0, 1);
    insta::assert_snapshot!(format!("{:?}", gc("1.1.0", None)), @r#"(7, "the GC configuration has no \"cni.dev/valid-attachments\"; list the attachments in use, or [] for none")"#);
    for wrong in [
        json!(7),
        json!([7]),
        json!([{"containerID": "c1"}]),
        json!([{"containerID": "../x", "ifname": "eth0"}]),
    ] {
        assert_eq!(gc("1.1.0", Some(wrong.clone())).0, 7, "{wrong}");
    }
    let many: Vec<Value> =
        (0..20_000).map(|n| json!({"containerID": format!("{n:064}"), "ifname": "eth0"})).collect();
    assert_eq!(gc("1.1.0", Some(json!(many))).0, 6);
    assert!(agent.asked().is_empty());
}

#[test]
fn requested_addresses_reach_the_agent() {
    if lacks_namespaces() {
        return;
    }
    let (agent, netns) = (Agent::answering(added()), Netns::new());
    let add = |args: Value, runtime: Value| {
        let mut conf = agent.conf("1.0.0");
        conf["args"] = json!({"cni": {"ips": args}});
        conf["runtimeConfig"] = json!({"ips": runtime});
        Call::new("ADD", &conf).with("CNI_NETNS", netns.text()).run()
    };
    let asked = |args: Value, runtime: Value| {
        assert_eq!(add(args, runtime).code, 0);
        serde_json::to_value(&agent.asked()[0].0).unwrap()["add"]["ips"].clone()
    };
    let both = json!(["10.244.0.9", "fd00::9"]);
    assert_eq!(asked(both.clone(), json!([])), both);
    assert_eq!(asked(json!([]), json!(["10.244.0.9/24", "FD00:0:0:0::9/64"])), both);
    assert_eq!(asked(json!(["10.244.0.9"]), both.clone()), both);
    let refused = |args: Value, expected: &str| {
        let (code, msg) = add(args, json!([])).error();
        assert!(code == 7 && msg.contains(expected), "{code} {msg}");
    };
    refused(json!(["10.244.0.9", "10.244.0.10"]), "ips: 10.244.0.9 and 10.244.0.10 are requested");
    refused(json!(["10.244.0.9/33"]), "ips: \"10.244.0.9/33\" is not an address");
    refused(json!(["web"]), "ips: \"web\" is not an address");
    refused(json!([7]), "invalid type");
    assert!(agent.asked().is_empty());
}

#[test]
fn unsupported_settings_are_refused_with_key_and_value() {
    if lacks_namespaces() {
        return;
    }
    let (agent, netns) = (Agent::answering(added()), Netns::new());
    let add = |key: &str, value: Value| {
        let mut conf = agent.conf("1.0.0");
        conf[key] = value;
        Call::new("ADD", &conf).with("CNI_NETNS", netns.text()).run()
    };
    let (code, msg) = add("ipam", json!({"type": "host-local"})).error();
    assert_eq!(code, 2);
    insta::assert_snapshot!(msg, @r#"pod team/web-0: ipam: {"type":"host-local"} is not supported: the agent assigns addresses from the ClusterNetwork's pools"#);
    let (code, msg) = add("runtimeConfig", json!({"ipRanges": [[{"subnet": "10.0.0.0/8"}]]})).error();
    let told = r#"runtimeConfig.ipRanges: [[{"subnet":"10.0.0.0/8"}]]"#;
    assert!(code == 2 && msg.contains(told), "{code} {msg}");
    assert!(agent.asked().is_empty());
    assert_eq!(add("ipam", json!({})).code, 0);
    assert_eq!(add("runtimeConfig", json!({"portMappings": [], "other": 7})).code, 0);
}

#[test]
fn add_refuses_an_interface_that_an_earlier_plugin_created() {
    if lacks_namespaces() {
        return;
    }
    let (agent, netns) = (Agent::answering(added()), Netns::new());
    let mut conf = agent.conf("1.0.0");
    conf["prevResult"] = result(&netns);
    let (code, msg) = Call::new("ADD", &conf).with("CNI_NETNS", netns.text()).run().error();
    assert_eq!(code, 7);
    insta::assert_snapshot!(msg, @"pod team/web-0: prevResult: interfaces[1]: an earlier plugin already created eth0 in this container; remove one of the two plugins from the list");
    assert!(agent.asked().is_empty());
    // An interface with the same name in another container is no conflict.
    conf["prevResult"]["interfaces"][1]["sandbox"] = "/run/netns/other".into();
    assert_eq!(Call::new("ADD", &conf).with("CNI_NETNS", netns.text()).run().code, 0);
}

#[test]
fn del_ignores_invalid_fields_that_it_does_not_need() {
    let agent = ok();
    for (key, value) in
        [("prevResult", json!(7)), ("args", json!("x")), ("network", json!("../..")), ("name", json!(1))]
    {
        let mut conf = agent.conf("1.0.0");
        conf[key] = value;
        assert_eq!(Call::new("DEL", &conf).run().code, 0, "{key}");
    }
    assert_eq!(agent.asked().len(), 4);
}

#[test]
fn status_succeeds_while_the_agent_is_down_or_silent() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("tartand.sock");
    let conf = conf("1.1.0", socket.to_str().unwrap());
    assert_eq!(Call::new("STATUS", &conf).run().code, 0);
    let _silent = UnixListener::bind(&socket).unwrap();
    assert_eq!(Call::new("STATUS", &conf).run().code, 0);
}

#[test]
fn an_agent_that_restarts_is_waited_for() {
    if lacks_namespaces() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    // The socket's folder does not exist yet either.
    let socket = folder.path().join("run/tartand.sock");
    let conf = conf("1.1.0", socket.to_str().unwrap());
    let netns = Netns::new();
    let calls = [("ADD", 0), ("DEL", 0), ("GC", 0)].map(|(command, code)| {
        let mut conf = conf.clone();
        conf["cni.dev/valid-attachments"] = json!([]);
        let call = Call::new(command, &conf).with("CNI_NETNS", netns.text());
        (std::thread::spawn(move || call.run()), code)
    });
    std::thread::sleep(Duration::from_millis(700));
    let agent = Agent::answering_at(added(), &socket);
    for (call, code) in calls {
        let ran = call.join().unwrap();
        assert_eq!(ran.code, code, "{}", ran.stdout);
    }
    assert_eq!(agent.asked().len(), 3);
}

#[test]
fn waiting_for_a_missing_agent_times_out() {
    let conf = conf("1.1.0", "/nonexistent/s");
    assert_eq!(Call::new("VERSION", &conf).run().code, 0);
    let timed = |command: &str| {
        let start = Instant::now();
        let answer = Call::new(command, &conf).run().error();
        (answer, start.elapsed())
    };
    // DEL waits long enough for an agent restart, but less than ADD, because runtimes send many DELs in a row.
    let ((code, msg), del) = timed("DEL");
    assert!(del > Duration::from_millis(2500), "{del:?}");
    assert!(del < Duration::from_secs(9), "{del:?}");
    assert_eq!(code, 11);
    insta::assert_snapshot!(msg, @r#"pod team/web-0: cannot reach the agent at /nonexistent/s: No such file or directory; is tartand running? start it with `systemctl start tartand`, or see why its pod does not run: kubectl --namespace tartan-system get pods; or correct "socket" in the network configuration"#);
}

/// The DEL succeeds so that the runtime can finish deleting the pod. The next agent removes the interface.
#[test]
fn del_without_an_agent_is_queued() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("tartand.sock");
    let ran = Call::new("DEL", &conf("1.1.0", socket.to_str().unwrap())).run();
    assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
    let left = DelQueue::beside(&socket).list();
    let [(_, del)] = left.as_slice() else { panic!("{left:?}") };
    assert_eq!(del.key.to_string(), "c0ffee/eth0");
}

/// Runs a DEL with a temporary copy of the plugin, against an agent that is shutting down. `meanwhile` is called with the
/// copy's path on each request.
fn del_while(meanwhile: impl Fn(&Path) + Send + Sync + 'static) -> (PluginOutput, Agent) {
    let folder = tempfile::tempdir().unwrap();
    let plugin = folder.path().join("tartan-cni");
    install(&plugin);
    let file = plugin.clone();
    let agent = Agent::choosing(move |_| {
        meanwhile(&file);
        Answer::Error(Failure { code: FailureCode::Stopping, message: "stopping".into() })
    });
    (Call::new("DEL", &agent.conf("1.1.0")).run_from(&plugin), agent)
}

/// Installs a new copy of the plugin at this path. `cp` writes the file, because a child of this process could inherit a
/// descriptor that is open for writing, which makes execve(2) fail with ETXTBSY.
fn install(plugin: &Path) {
    let new = plugin.with_extension("new");
    assert!(Command::new("cp").arg(PLUGIN).arg(&new).status().unwrap().success());
    fs::rename(new, plugin).unwrap();
}

/// In Kubernetes the socket's folder outlives an uninstall, as it is a mount point.
#[test]
fn a_del_that_outlives_an_uninstall_leaves_nothing() {
    let (ran, agent) = del_while(|plugin| drop(fs::remove_file(plugin)));
    assert!(!DelQueue::beside(&agent.socket()).folder().exists());
    assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
}

#[test]
fn del_during_an_upgrade_is_queued() {
    let once = Once::new();
    let (ran, agent) = del_while(move |plugin| once.call_once(|| install(plugin)));
    assert_eq!((ran.code, DelQueue::beside(&agent.socket()).list().len()), (0, 1));
}

/// podman and nerdctl restart a container under the same ID, so an old queued DEL would delete the new interface.
#[test]
fn add_removes_queued_del_of_the_same_interface() {
    if lacks_namespaces() {
        return;
    }
    let (agent, netns) = (Agent::answering(added()), Netns::new());
    let queue = DelQueue::beside(&agent.socket());
    for container in ["c0ffee", "decaf"] {
        let key = serde_json::from_value(json!({"container": container, "interface": "eth0"})).unwrap();
        queue.push(&Del { key }).unwrap();
    }
    let ran = Call::new("ADD", &agent.conf("1.0.0")).with("CNI_NETNS", netns.text()).run();
    assert_eq!(ran.code, 0, "{}", ran.stdout);
    let left: Vec<String> = queue.list().iter().map(|(_, del)| del.key.to_string()).collect();
    assert_eq!(left, ["decaf/eth0"]);
}

#[test]
fn del_that_the_agent_refuses_fails_and_is_not_queued() {
    let agent = Agent::failing(FailureCode::Kernel, "cannot shut it");
    let conf = agent.conf("1.1.0");
    assert_eq!(Call::new("DEL", &conf).run().code, 1);
    assert!(DelQueue::beside(Path::new(conf["socket"].as_str().unwrap())).list().is_empty());
}

/// An agent that exits before it answers may not have removed the interface.
#[test]
fn a_del_without_an_answer_stays_for_the_next_agent() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("tartand.sock");
    let (listener, queue) = (UnixListener::bind(&socket).unwrap(), DelQueue::beside(&socket));
    let left = queue.clone();
    std::thread::spawn(move || {
        let stopping = Answer::Error(Failure { code: FailureCode::Stopping, message: "stopping".into() });
        let stopping = serde_json::to_string(&stopping).unwrap() + "\n";
        for client in listener.incoming() {
            let mut client = client.unwrap();
            BufReader::new(&client).read_line(&mut String::new()).unwrap();
            if left.list().is_empty() {
                client.write_all(stopping.as_bytes()).unwrap();
            }
        }
    });
    let ran = Call::new("DEL", &conf("1.1.0", socket.to_str().unwrap())).run();
    assert_eq!(ran.error().0, 11);
    assert_eq!(queue.list().len(), 1);
}

#[test]
fn an_agent_that_is_stopping_is_asked_again() {
    if lacks_namespaces() {
        return;
    }
    let stopping = Agent::failing(FailureCode::Stopping, "stopping");
    let netns = Netns::new();
    let call = Call::new("ADD", &stopping.conf("1.0.0")).with("CNI_NETNS", netns.text());
    assert_eq!(call.run().error().0, 11);
    let asked = stopping.asked();
    let adds = asked.iter().filter(|(request, _)| matches!(request, Request::Add(_))).count();
    assert!(adds > 10 && adds == asked.len(), "{adds} of {}", asked.len());
}
