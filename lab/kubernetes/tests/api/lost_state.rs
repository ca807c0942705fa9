//! A node loses its state directory while pods run.

use std::fs;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tartan_kubernetes::run;
use tartan_scenarios::{Lab, Probe, wait_until};

use crate::stage::{RANGES, SYNC_TIMEOUT, answers, netns, on_newest, wait_for_condition, wait_until_full};

#[test]
fn the_agent_adopts_the_pods_that_the_api_server_confirms() {
    on_newest("lost", &RANGES, &[], |agents| {
        let lab = Lab::borrowed(&agents.name().to_string());
        let kubectl = |words: &[&str]| run(&mut agents.control().kubectl(words)).unwrap();
        let [kept, deleted] =
            ["kept", "deleted"].map(|pod| agents.add_pod("n1", pod, &[]).unwrap().addresses[0]);
        agents.add_pod("n2", "client", &[]).unwrap();
        let status = json!({"status": {"phase": "Running", "podIP": kept, "podIPs": [{"ip": kept}]}});
        kubectl(&[
            "patch",
            "pod",
            "kept",
            "--subresource=status",
            "--type=merge",
            "--patch",
            &status.to_string(),
        ]);
        wait_until_full(agents);
        let client = netns(agents, "client");
        let lose = |folders: &[&str]| {
            lab.end_agent("n1", Signal::SIGKILL);
            folders.iter().for_each(|it| fs::remove_dir_all(lab.file("n1", it)).unwrap());
        };

        let probe = Probe::start(&client, kept, Duration::from_millis(10));
        lose(&["state"]);
        kubectl(&["delete", "pod", "deleted", "--force"]);
        lab.start_healthy("n1");
        wait_until("the deleted pod is disconnected", SYNC_TIMEOUT, || !answers(&client, deleted));
        assert_ne!(agents.add_pod("n1", "new", &[]).unwrap().addresses[0], kept);
        let outcome = probe.finish();
        assert!(outcome.lost.is_empty(), "{outcome:?}");

        // Without the backup, the node reports the cause, also after a further restart.
        for folders in [&["state", "backup"][..], &[]] {
            lose(folders);
            lab.start_agent("n1");
            let (is_healthy, message) = wait_for_condition(&lab, "n1", "PodWithoutInterface");
            assert!(
                !is_healthy && message.contains("state directory") && message.contains("default/kept"),
                "{message}"
            );
        }
        kubectl(&["delete", "pod", "kept", "--force"]);
        lab.wait_until_healthy(&["n1"]);
    });
}
