//! Tests that a pod does not inherit the permissions of its address's previous owner, even before other nodes learn of the
//! change.

use std::net::IpAddr;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_scenarios::{Container, Lab, wait_until};

use crate::{add_pods, apply, connects, lab, on_node, only_from};

const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds a pod of `app` on `n1` with the given addresses, or with allocated ones if `addresses` is empty.
fn pod(lab: &Lab, number: usize, app: &str, addresses: &[IpAddr]) -> (Container, Vec<IpAddr>) {
    let container = Container::make(lab, "n1", number);
    let given = container.add_as(&format!("{app}{number}"), addresses);
    (container, given)
}

fn reaches(container: &Container, server: &[IpAddr]) -> Vec<bool> {
    server.iter().map(|address| connects(&container.netns(), *address, 80)).collect()
}

#[test]
fn an_address_that_is_used_again_inherits_no_rights() {
    let lab = lab("t-reuse", "routed");
    add_pods(&lab, &["server@n2"]);
    apply(&lab, &only_from("server", &["friend"]));
    let server = lab.addresses("default/server");
    let (friend, addresses) = pod(&lab, 1, "friend", &[]);
    // The server's node learns of a new pod shortly after its ADD.
    wait_until("the friend is let in", WAIT_TIMEOUT, || reaches(&friend, &server) == [true; 2]);
    // Stop the agent on the server's node, so that it receives no more updates.
    let slow = Pid::from_raw(lab.agent("n2"));
    kill(slow, Signal::SIGSTOP).expect("it runs");
    friend.del();
    let (foe, again) = pod(&lab, 2, "foe", &addresses);
    assert_eq!(again, addresses);
    assert_eq!(reaches(&foe, &server), [false; 2]);
    // Control: without the check on the client's node, the server's node would accept the new pod.
    lab.end_agent("n1", Signal::SIGKILL);
    for (family, address) in ["ipv4", "ipv6"].iter().zip(&server) {
        let element = format!("inet tartan-policy remote_pods_{family} '{{ {address} }}'");
        assert!(on_node(&lab, &format!("nft delete element {element}")), "{element}");
    }
    assert_eq!(reaches(&foe, &server), [true; 2]);
    kill(slow, Signal::SIGCONT).expect("it runs");
    lab.start_agent("n1");
    lab.wait_until_healthy(&["n1", "n2"]);
    assert_eq!(reaches(&foe, &server), [false; 2]);
    // An allowed pod with the same addresses reaches the server, since both nodes accept it.
    foe.del();
    let (friend, _) = pod(&lab, 3, "friend", &addresses);
    wait_until("the friend is let in again", WAIT_TIMEOUT, || reaches(&friend, &server) == [true; 2]);
    friend.del();
}
