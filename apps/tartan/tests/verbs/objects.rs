//! Tests of the commands that work on objects: `get`, `delete`, `apply`, `import flannel` and `node label`.

use serde_json::{Value, json};
use tartan_api::rpc::FailureCode;

use crate::harness::{Agent, tartan};

#[test]
fn get_prints_a_table_for_each_kind() {
    let agent = Agent::new();
    let shown = |words: &[&str]| agent.tartan(words).stdout;
    insta::assert_snapshot!(shown(&["get", "netpol"]), @r"
    NAMESPACE   NAME   PODS                         INGRESS   EGRESS    FROM
    shop        web    app=web,tier in (a,b),!old   2 rules   nothing   shop.yaml:3
    default     deny   all                          1 rule    -         -
    ");
    insta::assert_snapshot!(shown(&["get", "pods"]), @r"
    NAMESPACE   NAME    LABELS    PORTS                  ACCOUNT   FROM
    shop        web-0   app=web   http=8080/TCP,53/UDP   robot     -
    default     x       -         -                      -         -
    ");
    insta::assert_snapshot!(shown(&["get", "ns"]), @r"
    NAME   LABELS           FROM
    shop   team=blue,x/y=   -
    ");
    insta::assert_snapshot!(shown(&["get", "sa"]), @"no ServiceAccounts");
    insta::assert_snapshot!(shown(&["get", "bgpconfig"]), @r"
    NAME      AS      MESH   SERVICES       FROM
    default   64513   no     10.96.0.0/12   -
    ");
    insta::assert_snapshot!(shown(&["get", "bgppeer"]), @r"
    NAME         NODES          PEER             AS      FILTERS   FROM
    rack1        rack == 'r1'   192.0.2.254      65000   pods      bgp.yaml:3
    reflectors   all            has(reflector)   -       -         -
    ");
    insta::assert_snapshot!(shown(&["get", "bgpfilters"]), @r"
    NAME   IMPORT RULES   EXPORT RULES   FROM
    pods   0              2              -
    ");
    insta::assert_snapshot!(shown(&["get", "node"]), @r"
        NAME             LABELS    AS      REFLECTS FOR   FROM   STATE     ADDRESSES
        n1               rack=r1   64520   244.0.0.1      -      unknown   192.0.2.1/24,fd00::1/64
        node-2.example   -         -       -              -      unknown   192.0.2.2/24
        ");
    insta::assert_snapshot!(shown(&["get", "ippool"]), @r"
    NAME    CIDR          NODES          NAMESPACES   TUNNEL            NAT   FROM
    rack1   10.7.0.0/16   rack == 'r1'   all          between subnets   yes   -
    old     10.8.0.0/16   none           all          -                 no    -
    ");
    insta::assert_snapshot!(shown(&["get", "ipreservations"]), @r"
    NAME      RESERVED                  FROM
    routers   10.7.0.9/32,10.7.1.0/24   -
    ");
    insta::assert_snapshot!(shown(&["get", "ipamconfig"]), @r"
    NAME      NEW BLOCKS   MAX BLOCKS   COOLDOWN   FROM
    default   yes          4            60 s       -
    ");
    agent.asked();
    for (words, name) in [
        (["get", "netpol", "web"], "default/web"),
        (["get", "sa", "shop/robot"], "shop/robot"),
        (["delete", "po", "web-0"], "default/web-0"),
        (["delete", "ns", "shop"], "shop"),
        (["delete", "bgppeer", "rack1.a"], "rack1.a"),
    ] {
        agent.tartan(&words);
        let asked = agent.asked();
        let verb = asked[0].as_object().unwrap().values().next().unwrap();
        assert_eq!(verb["name"], name, "{words:?}");
    }
}

#[test]
fn labels_of_a_node_are_changed_in_its_object() {
    let agent = Agent::new();
    let ran = agent.tartan(&["node", "label", "n1", "zone=a", "rack-"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "node n1 has zone=a\n"), "{}", ran.stderr);
    let asked = agent.asked();
    let object = &asked.last().unwrap()["apply"]["objects"][0];
    assert_eq!(object["metadata"], json!({"name": "n1", "labels": {"zone": "a"}}));
    assert_eq!(object["spec"]["bgp"]["asNumber"], 64520, "other fields must not change");
    let ran = agent.tartan(&["node", "label", "node-2.example", "zone=a", "-o", "json"]);
    assert_eq!(
        ran.stdout,
        "{\n  \"name\": \"node-2.example\",\n  \"labels\": {\n    \"zone\": \"a\"\n  }\n}\n"
    );
    let ran = agent.tartan(&["node", "label", "n9", "zone=a"]);
    assert!(ran.code == 1 && ran.stderr.contains("there is no node n9"), "{}", ran.stderr);
    let ran = agent.tartan(&["node", "label", "n1", "site-"]);
    assert!(ran.code == 2 && ran.stderr.contains("remove it from `labels`"), "{}", ran.stderr);
}

#[test]
fn new_conditions_are_shown_once_objects_are_applied() {
    let condition = |code: &str, message: &str| json!({"code": code, "message": message, "count": 1});
    let old = condition("EgressToNodeNotJudged", "set spec.egressToNode");
    let session = condition("BgpSessionDown", "no BGP session with r1: it has not answered yet");
    let filter = condition("BgpFilterMissing", "there is no BGPFilter pods-onyl");
    let peer = "{apiVersion: projectcalico.org/v3, kind: BGPPeer, metadata: {name: r1}, \
                spec: {peerIP: 192.0.2.1, asNumber: 65000, filters: [pods-onyl]}}";
    let apply = |words: &[&str]| {
        let agent = Agent::with_conditions([json!([old]), json!([old, session, filter])]);
        let ran = agent.tartan_reading(&[&["apply", "-f", "-"], words].concat(), peer);
        assert_eq!((ran.code, ran.stderr.as_str()), (0, "warning: there is no BGPFilter pods-onyl\n"));
        ran.stdout
    };
    assert_eq!(apply(&[]), "bgppeer/r1 created\n");
    let applied: Value = serde_json::from_str(&apply(&["--wait", "-o", "json"])).unwrap();
    assert_eq!(applied, json!([{"kind": "BGPPeer", "name": "r1", "action": "created"}]));
}

#[test]
fn flannels_configuration_is_imported_without_an_agent() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("net-conf.json");
    let name = file.to_str().unwrap();
    let put = |text: &str| std::fs::write(&file, text).unwrap();
    put("{\"Network\": \"10.9.0.0/16\",\n \"Backend\": {\"Type\": \"vxlan\", \"GBP\": true}}");
    let ran = tartan(&["import", "flannel", name, "--name", "blue"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains(&format!("{name}:2:31: Backend.GBP: ignored")), "{}", ran.stderr);
    let again = tartan_objects::object::parse("it", &ran.stdout).unwrap();
    assert_eq!(again[0].name(), "blue");
    let json = tartan(&["import", "flannel", name, "--name", "blue", "-o", "json"]);
    assert_eq!(tartan_objects::object::parse("it", &json.stdout).unwrap(), again);
    put("{\"Network\": \"10.9.0.0/16\",\n \"Backend\": {\"Type\": \"alloc\"}}");
    let ran = tartan(&["import", "flannel", name]);
    assert!(ran.code == 2 && ran.stdout.is_empty(), "{ran:?}");
    assert!(ran.stderr.starts_with(&format!("error: {name}:2:14: Backend.Type \"alloc\"")), "{}", ran.stderr);
    assert_eq!(tartan(&["import", "flannel", "/nonexistent"]).code, 2);
}

#[test]
fn importing_flannel_keeps_stored_policies_dormant_or_fails() {
    let import = |agent: Agent| {
        agent.write("net-conf.json", r#"{"Network": "10.9.0.0/16", "Backend": {"Type": "vxlan"}}"#);
        let ran = agent.tartan(&["import", "flannel", "net-conf.json"]);
        (ran.code == 0, ran.stdout.contains("policy: false"))
    };
    assert_eq!(import(Agent::new()), (true, true));
    assert_eq!(import(Agent::empty()), (true, false));
    assert_eq!(import(Agent::failing(FailureCode::Store, "the store is away")), (false, false));
}
