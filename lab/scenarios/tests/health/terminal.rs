//! Tests the command line in a real terminal of 80 columns, provided by tmux.

use std::process::Command;

use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Lab, Run, run_command, wait_until};
use tempfile::TempDir;

use crate::{
    REPORT_TIMEOUT, eventually, fault, on_n1, up, wait_for_pods, wait_for_states, wait_until_all_peers_answer,
};

/// The marker that the shell prints after the command exits.
const END: &str = "exit code";

/// A tmux server with one window, in which a `tartan` subcommand runs on `n1`.
struct Terminal(TempDir);

impl Terminal {
    fn start(lab: &Lab, environment: &str, words: &str) -> Terminal {
        let terminal = Terminal(tempfile::tempdir().unwrap());
        let tartan = format!("{} --lab {} --node n1", lab.programs().join("tartan").display(), lab.name());
        let script = format!("{environment} {tartan} {words}; echo {END} $?; read line");
        terminal.tmux(&["new-session", "-d", "-x", "80", "-y", "120", "sh", "-c", &script]).ok();
        terminal
    }

    fn run(lab: &Lab, environment: &str, words: &str) -> Terminal {
        let terminal = Terminal::start(lab, environment, words);
        terminal.wait_for(END);
        terminal
    }

    fn tmux(&self, args: &[&str]) -> Run {
        let mut tmux = Command::new("tmux");
        tmux.env_remove("NO_COLOR").args(["-u", "-f", "/dev/null", "-S"]).arg(self.0.path().join("socket"));
        run_command(tmux.args(args))
    }

    fn capture(&self, flags: &str) -> String {
        self.tmux(&["capture-pane", flags]).ok().stdout.trim_end().into()
    }

    #[track_caller]
    fn wait_for(&self, text: &str) {
        wait_until(&format!("the terminal shows {text:?}"), REPORT_TIMEOUT, || {
            self.capture("-p").contains(text)
        });
    }

    /// Returns the screen's text, and asserts that no line has wrapped.
    #[track_caller]
    fn screen(&self) -> String {
        let screen = self.capture("-p");
        assert_eq!(screen.lines().count(), self.capture("-pJ").lines().count(), "a line wraps:\n{screen}");
        screen
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

/// Normalizes what differs between runs: replaces each word that contains a digit with `#`, and collapses spaces between words.
fn shape(screen: &str) -> String {
    fn word(word: &str) -> &str {
        if word.contains(|c: char| c.is_ascii_digit()) { "#" } else { word }
    }
    let line = |line: &str| {
        let indent = if line.starts_with(' ') { "  " } else { "" };
        format!("{indent}{}\n", line.split_whitespace().map(word).collect::<Vec<_>>().join(" "))
    };
    screen.lines().map(line).collect()
}

#[test]
fn no_table_of_a_dual_stack_lab_wraps() {
    let tables = "status,nodes,peers,endpoints,pods,denied,routes,ipam,check,check connectivity,get pods,get nodes,\
        get policies,get clusternetwork";
    for (preset, own) in [("calico", "bgp peers,bgp routes"), ("weave", "macs,mesh status")] {
        let lab = up(&format!(
            "--preset {preset} --family dual --underlay dual --nodes 3 --pods 1 --set policy=true"
        ));
        add_pods(&lab, &["client@n1", "web@n2"]);
        apply(&lab, &only_from("web", &[]));
        wait_until_all_peers_answer(&lab);
        wait_for_pods(&lab, &["p2", "p3", "web"]);
        if preset == "calico" {
            // The snapshot includes each node's state, so wait until all are healthy.
            wait_for_states(&lab, ["healthy"; 3]);
        }
        on_n1(&lab, "explain client web:80 --probe --family ipv6");
        let screen = |words: &str| Terminal::run(&lab, "", words).screen();
        let screens: Vec<(&str, String)> =
            tables.split(',').chain(own.split(',')).map(|it| (it, screen(it))).collect();
        let golden = [
            "nodes",
            "peers",
            "endpoints",
            "pods",
            "denied",
            "get policies",
            "get clusternetwork",
            "bgp peers",
        ];
        let shown = screens.iter().filter(|(words, _)| preset == "calico" && golden.contains(words));
        let text: String =
            shown.map(|(words, screen)| format!("$ tartan {words}\n{}\n", shape(screen))).collect();
        if !text.is_empty() {
            insta::assert_snapshot!("tables_in_80_columns", text);
        }
        assert!(screen("nodes").starts_with("NAME  STATE"));
        assert!(Terminal::run(&lab, "", "nodes -o wide").capture("-pJ").contains("SOURCE FOR PODS"));
        let following = Terminal::start(&lab, "", "denied --follow");
        wait_until("denied --follow has a header", REPORT_TIMEOUT, || {
            on_n1(&lab, "explain client web:80 --probe");
            following.screen().starts_with("FROM")
        });

        // Cause failures, because rows with failure reasons are the longest.
        ["n2", "n3"].iter().for_each(|peer| fault(&lab, &format!("partition n1 {peer}")));
        eventually(&lab, "status", 1, &["no other node answers"]);
        for words in "status,nodes,peers,check".split(',').chain(own.split(',')) {
            screen(words);
        }
    }
}

#[test]
fn a_terminal_gets_color_and_a_question_before_pods_are_cut_off() {
    let lab = up("--nodes 2 --pods 1");
    let has_color =
        |environment| Terminal::run(&lab, environment, "status").capture("-pe").contains("\x1b[32m");
    assert!(has_color("") && !has_color("NO_COLOR=1"));
    assert!(!on_n1(&lab, "status").stdout.contains('\x1b'));

    eventually(&lab, "pods", 0, &["p2"]);
    for (answer, code, remains) in [("n", 1, true), ("y", 0, false)] {
        let terminal = Terminal::start(&lab, "", "delete clusternetwork default");
        terminal.wait_for("Continue? [y/N]");
        assert!(terminal.capture("-pJ").contains("2 pods"), "{}", terminal.capture("-p"));
        terminal.tmux(&["send-keys", answer, "Enter"]).ok();
        terminal.wait_for(&format!("{END} {code}"));
        assert_eq!(on_n1(&lab, "get clusternetwork default").code == 0, remains);
    }
}
