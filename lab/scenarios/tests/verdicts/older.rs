//! Tests connections that were opened before policy was enabled. Their direction must be that of the original connect.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tartan_scenarios::{Lab, holds_within, inside};

use crate::{add_pods, apply, only_from};

const PORT: u16 = 7000;

/// A TCP connection on which only the server sends data.
struct Download {
    client: TcpStream,
}

impl Download {
    fn start(lab: &Lab, client: &str, server: &str, address: IpAddr, stop: &Arc<AtomicBool>) -> Download {
        let listener = inside(&lab.netns(&format!("default_{server}")), || {
            TcpListener::bind((address, PORT)).expect("a port")
        });
        let connect = || TcpStream::connect((address, PORT)).expect("to connect");
        let client = inside(&lab.netns(&format!("default_{client}")), connect);
        let (mut accepted, _) = listener.accept().expect("a connection");
        let stop = Arc::clone(stop);
        thread::spawn(move || {
            // Send until the client disconnects or the test ends.
            while !stop.load(Ordering::Relaxed) && accepted.write_all(b".").is_ok() {
                thread::sleep(Duration::from_millis(20));
            }
        });
        client.set_read_timeout(Some(Duration::from_millis(1500))).expect("a timeout");
        Download { client }
    }

    /// Returns true if data still arrives. Reads several times to get past data that was already buffered.
    fn is_receiving(&mut self) -> bool {
        let mut buffer = [0; 4096];
        (0..3).all(|_| self.client.read(&mut buffer).is_ok_and(|read| read > 0))
    }
}

#[test]
fn connections_older_than_policy_are_evaluated_in_their_original_direction() {
    for attachment in ["routed", "bridge"] {
        let set = format!("attachment={attachment}");
        let args =
            ["--nodes", "2", "--pods", "0", "--family", "dual", "--set", "masquerade=false", "--set", &set];
        let lab = Lab::up("t-older", &args);
        add_pods(&lab, &["caller@n1", "near@n1", "far@n2", "shut@n1"]);
        let stop = Arc::new(AtomicBool::new(false));
        let mut allowed = Vec::new();
        let mut refused = Vec::new();
        for family in [0, 1] {
            let address = |pod: &str| lab.addresses(&format!("default/{pod}"))[family];
            allowed.push(Download::start(&lab, "caller", "near", address("near"), &stop));
            allowed.push(Download::start(&lab, "caller", "far", address("far"), &stop));
            refused.push(Download::start(&lab, "near", "shut", address("shut"), &stop));
            refused.push(Download::start(&lab, "far", "shut", address("shut"), &stop));
        }
        let network = lab.ask("n1", &["get", "clusternetwork", "default"]).to_string();
        apply(&lab, &network.replacen(r#""spec":{"#, r#""spec":{"policy":true,"#, 1));
        // Deny all ingress to both pods. The downloads of `caller` must continue, because it is their client.
        apply(&lab, &format!("{}---\n{}", only_from("caller", &[]), only_from("shut", &[])));
        for (number, download) in allowed.iter_mut().enumerate() {
            assert!(download.is_receiving(), "{attachment}: download {number} ended");
        }
        thread::scope(|scope| {
            for (number, download) in refused.iter_mut().enumerate() {
                scope.spawn(move || {
                    let ends = holds_within(Duration::from_secs(5), || !download.is_receiving());
                    assert!(ends, "{attachment}: download {number} was not cut");
                });
            }
        });
        stop.store(true, Ordering::Relaxed);
    }
}
