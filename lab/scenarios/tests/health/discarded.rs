//! BGP routes that are discarded on arrival are listed, counted and logged.

use std::fs;
use std::process::Command;

use tartan_scenarios::{run_command, wait_until};

use crate::{REPORT_TIMEOUT, eventually, log, up};

#[test]
fn loops_and_confederation_segments_leave_a_trace() {
    let lab = up("--preset calico --nodes 1 --pods 0");
    lab.lab(&["router", "add", "r1", "--software", "bird", "--as", "65000"]).ok();
    let file = lab.file("r1", "bird.conf");
    let original = fs::read_to_string(&file).unwrap();
    let looping = "export filter { if source != RTS_STATIC then reject; bgp_path.prepend(64512); accept; }";
    for (old, new, reason) in [
        ("export where source = RTS_STATIC", looping, "the AS path contains this node's AS 64512"),
        ("as 65000;", "as 65000; confederation 64999; confederation member yes;", "confederation segments"),
    ] {
        assert!(original.contains(old), "{original}");
        fs::write(&file, original.replace(old, new)).unwrap();
        run_command(Command::new("birdc").arg("-s").arg(lab.file("r1", "bird.ctl")).arg("configure")).ok();
        eventually(&lab, "bgp routes", 0, &[reason]);
        wait_until("the route is counted", REPORT_TIMEOUT, || {
            lab.ask("n1", &["bgp", "peers"])[0]["discarded"] == 1
        });
        assert_eq!(lab.ask("n1", &["bgp", "peers"])[0]["accepted"], 0);
        assert!(log(&lab, "n1").contains(reason));
    }
}
