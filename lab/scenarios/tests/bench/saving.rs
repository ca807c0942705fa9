//! Measures what it costs a node to save its copy of the store.

use std::fs;

use nix::sys::signal::Signal;
use tartan_scenarios::figures::{aim, row, table};
use tartan_scenarios::{Lab, lock, programs};

use crate::builds::{add, labs, policy_change};

/// Starts three labs. The first saves nothing, because a directory is in the place of its copy.
fn labs_with_and_without_copy(options: &str) -> [Lab; 3] {
    let labs = labs(&[programs(), programs(), programs()], options);
    labs.iter().for_each(|lab| lab.end_agent("n1", Signal::SIGTERM));
    let copy = labs[0].file("n1", "state/store.db");
    fs::remove_file(&copy).unwrap();
    fs::create_dir(&copy).unwrap();
    for lab in &labs {
        lab.start_agent("n1");
        lab.wait_until_healthy(&["n1"]);
    }
    labs
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn saving_the_copy_of_the_store() {
    let _lock = lock();
    let mut rows = Vec::new();
    for store in ["sqlite", "etcd"] {
        let labs = |options: &str| labs_with_and_without_copy(&format!("{options} --store {store}"));
        rows.push((format!("CNI ADD, {store}"), add(labs)));
        rows.push((format!("`apply --wait` of 20 policies, {store}"), policy_change(labs)));
    }
    let method =
        "The time on a node that saves its copy, relative to one that does not. The nodes take turns.";
    table("Saving the copy of the store", method);
    for (name, [without, with, again]) in rows {
        let ratio = f64::midpoint(with, again) / without;
        let figure = format!("{ratio:.2} of {without:.1} ms (A/A control: {:.2})", again / with);
        row(&name, &figure, &aim("≤ 1.05", ratio <= 1.05));
    }
    println!("BENCH-END");
}
