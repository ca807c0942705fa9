//! Adapts tests to machines on which agents use nftables for their anti-spoofing guards, instead of BPF.

use std::sync::{LazyLock, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_kernel::Pins;
use tartan_kernel::features::{KernelFeature, Support};

/// The time after which an agent with nftables guards has added the flow cache's qdisc to a new pod's link.
const QDISC_TIME: Duration = Duration::from_secs(3);

/// The reason why the agents of a lab cannot use BPF guards.
static OBSTACLE: LazyLock<Option<&str>> = LazyLock::new(|| {
    if KernelFeature::BpfGuards.test().expect("a network namespace") != Support::Present {
        Some("this kernel has no BPF guards")
    } else if !Pins::can_mount() {
        Some("BPF guards need the host's own mount and PID namespaces")
    } else {
        None
    }
});

static LAST_POD: Mutex<Option<Instant>> = Mutex::new(None);

/// Returns true if the agents of a lab can use BPF guards. Otherwise, marks the test as skipped.
pub fn require_bpf_guards() -> bool {
    if let Some(reason) = *OBSTACLE {
        println!("SKIPPED: {reason}");
    }
    OBSTACLE.is_none()
}

pub(crate) fn note_new_pod() {
    *LAST_POD.lock().unwrap() = Some(Instant::now());
}

/// Waits until no qdisc is about to be added to a pod's link, because that can drop a packet (docs/guides/fast-path.md). This
/// does not poll, because a link gets no qdisc while the fast path is inactive.
pub fn wait_for_pod_qdiscs() {
    let Some(added) = *LAST_POD.lock().unwrap() else { return };
    if OBSTACLE.is_some() {
        sleep(QDISC_TIME.saturating_sub(added.elapsed()));
    }
}
