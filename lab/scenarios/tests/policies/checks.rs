//! Tests and times `tartan plan --check` for a cluster with thousands of applications.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_scenarios::applications::Applications;
use tartan_scenarios::{Run, figures, programs, run_command};

fn tartan(folder: &Path, words: &str) -> Run {
    run_command(Command::new(programs().join("tartan")).args(words.split(' ')).current_dir(folder))
}

/// Writes manifests to several files, because one file holds at most 10,000 objects.
fn write(folder: &Path, manifests: &str) {
    std::fs::create_dir(folder).unwrap();
    let documents = Vec::from_iter(manifests.split_inclusive("---\n"));
    for (number, part) in documents.chunks(5_000).enumerate() {
        std::fs::write(folder.join(format!("{number}.yaml")), part.concat()).unwrap();
    }
}

/// Edits one application's policy, and returns the result and the duration of the check.
fn check(cluster: Applications, app: usize, edit: fn(&mut Value)) -> (Run, Duration) {
    let folder = tempfile::tempdir().unwrap();
    write(&folder.path().join("old"), &cluster.manifests(|_, _| {}));
    let edited = cluster.manifests(|number, policy| {
        if number == app {
            edit(&mut policy["spec"]["ingress"][0]);
        }
    });
    write(&folder.path().join("new"), &edited);
    let start = Instant::now();
    (tartan(folder.path(), "plan --from old --to new --check"), start.elapsed())
}

fn cut(cluster: Applications, app: usize) -> Duration {
    let (ran, took) = check(cluster, app, |rule| rule["ports"] = json!([{"port": 81}]));
    assert!(ran.code == 1 && ran.stdout.contains(&format!("app{app}-")), "{ran:?}");
    took
}

fn harmless(cluster: Applications) -> Duration {
    // No client may send to the added port.
    let (ran, took) =
        check(cluster, cluster.count - 1, |rule| rule["ports"] = json!([{"port": 80}, {"port": 81}]));
    ran.ok();
    took
}

#[test]
fn the_last_of_many_applications_is_checked_and_drawn() {
    let cluster = Applications { count: 1_100, pods: 1_100 };
    cut(cluster, 1_099);
    harmless(cluster);
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("all.yaml"), cluster.manifests(|_, _| {})).unwrap();
    assert!(tartan(folder.path(), "policy graph -f all.yaml -n team109").ok().stdout.contains("app1099"));
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn checking_a_change() {
    let cluster = Applications { count: 3_000, pods: 10_000 };
    figures::table(
        "Checking a change",
        "`tartan plan --from OLD --to NEW --check` for 3,000 policies and 10,000 pods, including the reading of all files.",
    );
    let slowest =
        [0, 999, 1_000, 1_777, 2_995, 2_999].map(|app| cut(cluster, app)).into_iter().max().unwrap();
    figures::below("A cut in one application (slowest of 6)", slowest.as_secs_f64(), 5.0, "s");
    figures::below("A harmless edit", harmless(cluster).as_secs_f64(), 5.0, "s");
    println!("BENCH-END");
}
