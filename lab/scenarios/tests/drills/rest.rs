//! Tests that an idle agent does not poll the kernel: repairs are triggered by notifications.

use std::fs;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_kernel::{Rtnl, netns};
use tartan_model::{IfName, Mtu};
use tartan_scenarios::figures::{cpu, switches};
use tartan_scenarios::{Lab, wait_until_traced};

/// The system calls to trace: those that start a program, and those that send a netlink request.
const TRACED: &str = "trace=execve,execveat,fork,vfork,clone,clone3,sendto,sendmsg";
/// Number of netlink dumps in one search for the uplink: links, routing rules, and twice the addresses and routes of both families.
const DUMPS_PER_READ: usize = 10;
/// Number of times that the storm test creates and deletes a link.
const CHANGES: usize = 100;

#[test]
fn idle_agent_reads_no_kernel_state_and_starts_no_process() {
    watch(Duration::from_secs(5));
}

#[test]
fn foreign_link_storm_causes_only_rate_limited_reads() {
    let lab = Lab::up("t-storm", &["--nodes", "1", "--pods", "1", "--family", "dual"]);
    let node = netns::open(&lab.netns("n1")).expect("the node");
    let mut storm = Rtnl::open_in(node.as_fd()).expect("its kernel");
    let foreign: IfName = "foreign".parse().expect("a name");
    let start = Instant::now();
    let heard = trace(lab.agent("n1"), || {
        for _ in 0..CHANGES {
            storm.add_bridge(&foreign, Mtu::IPV6_MIN).expect("a link");
            storm.delete_link(&foreign).expect("it is there");
        }
        std::thread::sleep(Duration::from_millis(300));
    });
    let looks = heard.lines().filter(|line| is_dump(line)).count() / DUMPS_PER_READ;
    let most = start.elapsed().as_millis() / 100 + 5;
    assert!(looks > 1 && looks as u128 <= most, "{looks} reads of the kernel state, expected 2 to {most}");
}

/// Checks that an idle agent with peers and pods uses little CPU time and reads nothing from the kernel.
fn watch(how_long: Duration) {
    let lab = Lab::up("t-rest", &["--nodes", "3", "--pods", "2", "--family", "dual"]);
    let pid = lab.agent("n1");
    // Let the remaining startup work finish, which takes less than a second.
    std::thread::sleep(Duration::from_secs(1));
    let (before, before_switches) = (cpu(pid), switches(pid));
    std::thread::sleep(how_long);
    let share = (cpu(pid) - before).as_secs_f64() / how_long.as_secs_f64() * 100.0;
    // The target is below 0.2 %. The limit is higher because machines that wake slowly from idle use several times more CPU
    // time.
    assert!(share < 1.0, "{share} % of a core");
    let woken = switches(pid) - before_switches;
    assert!(woken as f64 / how_long.as_secs_f64() < 10.0, "woken {woken} times");
    let quiet = trace(pid, || std::thread::sleep(how_long));
    let busy =
        |line: &&str| is_dump(line) || line.contains("exec") || line.contains("fork(") || is_process(line);
    assert_eq!(quiet.lines().filter(busy).collect::<Vec<_>>(), Vec::<&str>::new());
    // Control: the same trace does show a dump when the agent reads the kernel state.
    let control = trace(pid, || {
        lab.on_node("n1", &["ip", "link", "add", "foreign", "type", "bridge"]);
        std::thread::sleep(Duration::from_millis(300));
    });
    assert!(control.lines().any(is_dump), "strace shows no dump: {control}");
}

/// Returns true if an strace line is a netlink dump request. strace prints `NLM_F_DUMP` as 0x300 if it does not know the
/// netlink protocol.
fn is_dump(line: &str) -> bool {
    line.contains("NLM_F_DUMP") || line.contains("|0x300,")
}

/// Returns true if an strace line creates a process, not a thread.
fn is_process(line: &str) -> bool {
    line.contains("clone") && !line.contains("CLONE_THREAD")
}

fn trace(pid: i32, meanwhile: impl FnOnce()) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("trace");
    let mut strace = Command::new("strace")
        .args(["-f", "-e", TRACED, "-s", "64", "-p", &pid.to_string(), "-o"])
        .arg(&file)
        .stderr(Stdio::null())
        .spawn()
        .expect("strace starts");
    wait_until_traced(pid);
    meanwhile();
    kill(Pid::from_raw(strace.id().cast_signed()), Signal::SIGINT).expect("strace is there");
    strace.wait().expect("strace ends");
    fs::read_to_string(file).expect("a trace")
}
