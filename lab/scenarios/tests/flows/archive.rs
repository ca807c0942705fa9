//! Tests of the data that the flow log exports: the saved history, the file of records, and metrics.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, metrics, run_command, wait_until};

use crate::testbed::{TIMEOUT, Testbed, flows, flush_conntrack, lines, tartan, wait_until_active};

const STAGED: &str = "{apiVersion: projectcalico.org/v3, kind: StagedNetworkPolicy, metadata: {name: later}, spec: {selector: all(), types: [Egress]}}";

fn restart(lab: &Lab, node: &str, meanwhile: impl FnOnce()) {
    lab.lab(&["fault", "add", "stop", node]).ok();
    meanwhile();
    lab.lab(&["fault", "rm", "stop", node]).ok();
    wait_until_active(lab, node);
}

#[test]
fn records_and_counters_reach_collectors_and_outlive_the_history() {
    let bed = Testbed::new("--preset canal");
    let (lab, server) = (&bed.lab, bed.server(Family::Ipv6));
    let (socket, file) = (lab.file("n1", "metrics.sock"), lab.file("n1", "log/flows.log"));
    lab.configure(
        "n1",
        &format!("metrics_listen = \"unix:{}\"\nflow_metrics = true\nflow_file = {file:?}", socket.display()),
    );
    wait_until_active(lab, "n1");
    apply(lab, STAGED);
    bed.in_client(|| {
        (0..3).for_each(|_| bed.exchange(Type::STREAM, 0, server, 1, 100));
        assert!(
            TcpStream::connect_timeout(&SocketAddr::new(server.ip(), 22), Duration::from_millis(100))
                .is_err()
        );
    });
    let counter = |name: &str| {
        let is_wanted =
            |series: &str| series.starts_with(name) && series.contains("source_workload=\"client\"");
        metrics::samples(&socket)
            .into_iter()
            .find(|(series, _)| is_wanted(series))
            .map(|(_, value)| value as u64)
    };
    wait_until("the connections are counted", TIMEOUT, || counter("tartan_flow_denied") == Some(1));
    let names =
        ["connections", "failed", "staged_denied"].map(|name| counter(&format!("tartan_flow_{name}")));
    assert_eq!(names, [Some(3), Some(0), Some(3)], "those before the restart are not counted again");
    assert!(
        counter("tartan_flow_sent") > Some(300)
            && metrics::samples(&socket)["tartan_policy_staged_denied_pairs"] >= 1.0
    );

    let is_own = |row: &Value| row["destination"]["port"] == 7000;
    let exported: Vec<Value> =
        lines(&fs::read_to_string(&file).unwrap()).into_iter().filter(is_own).collect();
    let ids = |rows: &[Value]| rows.iter().map(|row| row["id"].clone()).collect::<Vec<_>>();
    assert_eq!(ids(&exported), ids(&flows(lab, &["--port", "7000"])));
    assert_eq!(
        [&exported[0]["source"]["labels"]["app"], &exported[0]["staged_verdict"]],
        ["client", "denied"]
    );

    // Conntrack still has the connections after these restarts.
    let counted = || {
        flows(lab, &["--summary", "--port", "7000"])
            .iter()
            .map(|sum| sum["connections"].clone())
            .collect::<Vec<_>>()
    };
    ["n1", "n2"].into_iter().for_each(|node| restart(lab, node, || {}));
    assert_eq!(counted(), [3]);
    restart(lab, "n1", || {});
    assert_eq!(
        lines(&fs::read_to_string(&file).unwrap()).into_iter().filter(is_own).count(),
        3,
        "none is written again"
    );
    for node in ["n1", "n2"] {
        restart(lab, node, || {
            let history = lab.file(node, "state/flows.json");
            let text = fs::read(&history).unwrap();
            fs::write(history, &text[..text.len() / 2]).unwrap();
            flush_conntrack(lab, node);
        });
    }
    assert_eq!(counted(), [0; 0], "the damaged history is ignored");
    let suggest = |flags: &[&str]| tartan(lab, &[&["policy", "suggest"], flags].concat());
    assert!(!suggest(&[]).stdout.contains("port: 7000"));
    assert!(suggest(&["--flows", file.to_str().unwrap()]).ok().stdout.contains("port: 7000"));
    assert_eq!(suggest(&["--flows", lab.file("n1", "tartand.toml").to_str().unwrap()]).code, 2);

    // When the disk is full, the agent keeps running and reports a condition.
    fs::remove_file(&file).and_then(|()| std::os::unix::fs::symlink("/dev/full", &file)).unwrap();
    wait_until("the agent warns", TIMEOUT, || {
        bed.in_client(|| bed.exchange(Type::STREAM, 0, server, 1, 100));
        let status = lab.status("n1");
        status["healthy"] == true && status["conditions"].to_string().contains("FlowLogNotSaved")
    });
}

#[test]
fn promtool_accepts_the_alerts_and_those_about_traffic_fire() {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operations/health.md"))
            .unwrap();
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("rules.yaml"),
        page.split("```yaml").nth(1).unwrap().split("```").next().unwrap(),
    )
    .unwrap();
    let pair = |workload: &str| {
        format!(
            "source_namespace=\"a\", source_workload=\"{workload}\", destination_namespace=\"a\", destination_workload=\"db\""
        )
    };
    let series = [
        ("connections", "good", 60),
        ("failed_connections", "good", 1),
        ("connections", "bad", 60),
        ("failed_connections", "bad", 60),
        ("denied_connections", "bad", 5),
    ];
    let series = series.map(|(name, workload, rate)| {
        serde_json::json!({"series": format!("tartan_flow_{name}_total{{{}}}", pair(workload)), "values": format!("0+{rate}x30")})
    });
    let expected = |alert: &str| {
        let labels = format!("ALERTS{{alertname=\"{alert}\", alertstate=\"firing\", {}}}", pair("bad"));
        serde_json::json!({"expr": format!("ALERTS{{alertname=\"{alert}\"}}"), "eval_time": "25m", "exp_samples": [{"labels": labels, "value": 1}]})
    };
    let checks = ["TartanConnectionsFail", "TartanTrafficDenied"].map(expected);
    let test = serde_json::json!({"rule_files": ["rules.yaml"], "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": checks}]});
    fs::write(directory.path().join("test.json"), test.to_string()).unwrap();
    for words in [["check", "rules", "rules.yaml"], ["test", "rules", "test.json"]] {
        run_command(Command::new("promtool").args(words).current_dir(directory.path())).ok();
    }
}
