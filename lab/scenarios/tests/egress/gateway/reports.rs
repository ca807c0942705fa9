//! Tests that the commands' output about an EgressGateway matches what happens to packets.

use serde_json::json;
use tartan_model::Family;
use tartan_scenarios::gateways::FLOATING;
use tartan_scenarios::policies::apply;
use tartan_scenarios::wait_until;

use super::testbed::{NODES, TIMEOUT, Testbed, addresses_of, gateway, source_of};

fn assert_no_traces(testbed: &Testbed) {
    for node in NODES {
        wait_until("the table is gone", TIMEOUT, || {
            !testbed.lab.on_node(node, &["nft", "list", "tables"]).contains("egress")
        });
        for family in ["-4", "-6"] {
            assert!(!testbed.lab.on_node(node, &["ip", family, "rule"]).contains("fwmark"));
        }
    }
}

#[test]
fn commands_agree_with_packets_from_creation_to_deletion() {
    let testbed = Testbed::with_pods("--preset canal");
    let lab = &testbed.lab;
    let [pay1, pay3, _] = testbed.pods();
    assert_no_traces(&testbed);
    let refused = testbed.with_file("apply", &gateway(&["n2"], &["172.30.0.3"]));
    assert!(refused.code != 0 && refused.stderr.contains("belongs to node n3"), "{refused:?}");
    let plan = testbed.with_file("plan", &gateway(&["n2"], &FLOATING)).stdout;
    assert!(plan.contains("source of default/pay1, default/pay3: no gateway -> 172.30.201.1"), "{plan}");
    assert!(!plan.contains("applies to no running pod"), "{plan}");
    let mut misspelled = gateway(&["n2"], &FLOATING);
    misspelled["spec"]["selector"] = "app == 'pya'".into();
    let plan = testbed.with_file("plan", &misspelled).stdout;
    assert!(plan.contains("EgressGateway bank applies to no running pod"), "{plan}");

    testbed.set_gateway(&["n2"], &FLOATING);
    testbed.wait_for_sources(&pay3, FLOATING);
    assert_eq!(testbed.active(), "n2");
    assert_eq!(testbed.row("n3")["PODS"], "2");
    for (family, address) in Family::ALL.into_iter().zip(FLOATING) {
        assert_eq!(testbed.explain(family).ok().json()["egress_address"], address);
        wait_until("the flow log has the egress address", TIMEOUT, || {
            let flows = lab.verb("n3", &["flows", "--pod", "pay3", "-o", "json"]).stdout;
            flows.contains(&format!(r#""egress_address":"{address}""#))
        });
    }

    let spec = json!({"podSelector": {"matchLabels": {"app": "pay"}}, "policyTypes": ["Egress"]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "shut"}, "spec": spec});
    apply(lab, &policy.to_string());
    for family in Family::ALL {
        assert_eq!(source_of(&pay3, family), None, "policy comes first");
    }
    lab.verb("n1", &["delete", "networkpolicy", "shut"]).ok();
    testbed.wait_for_sources(&pay3, FLOATING);

    assert!(!testbed.explain(Family::Ipv4).stdout.contains("static routes"));
    testbed.with_file("apply", &gateway(&["n2"], &["203.0.113.77"])).ok();
    wait_until("explain warns that nothing announces the address", TIMEOUT, || {
        testbed.explain(Family::Ipv4).stdout.contains("static routes")
    });

    testbed.with_file("apply", &gateway(&["absent"], &FLOATING)).ok();
    wait_until("the missing gateway is reported", TIMEOUT, || {
        lab.verb("n3", &["status", "-o", "json"]).stdout.contains("EgressGatewayUnavailable")
    });
    for family in Family::ALL {
        assert_eq!(source_of(&pay3, family), None);
        assert_eq!(testbed.explain(family).code, 1);
    }

    lab.verb("n1", &["delete", "egressgateway", "bank"]).ok();
    testbed.wait_for_sources(&pay1, addresses_of("n1"));
    testbed.wait_for_sources(&pay3, addresses_of("n3"));
    lab.wait_until_healthy(&NODES);
    assert_no_traces(&testbed);
}

#[test]
fn a_partition_between_the_candidates_is_reported() {
    let testbed = Testbed::with_pods("--preset canal");
    let lab = &testbed.lab;
    testbed.set_gateway(&["n1", "n2"], &FLOATING);
    testbed.active();
    lab.lab(&["fault", "add", "partition", "n1", "n2"]).ok();
    wait_until("the third node reports both active nodes", TIMEOUT, || {
        lab.verb("n3", &["status"]).stdout.contains("several active nodes (n1, n2)")
    });
    lab.lab(&["fault", "clear"]).ok();
    testbed.wait_for_sources(&testbed.pods()[1], FLOATING);
    lab.wait_until_healthy(&NODES);
}
