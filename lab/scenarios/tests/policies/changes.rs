//! Measures the time from applying a policy until it affects packets, on a node with many unrelated policies.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tartan_scenarios::policies::{add_pods, entry};
use tartan_scenarios::{Place, figures, inside, wait_until};

use crate::state::State;
use crate::times;

const APPLIES: usize = 100;
/// Pause between datagrams, which results in about 10,000 datagrams per second.
const SEND_INTERVAL: Duration = Duration::from_micros(50);
/// If no datagram arrives for this long, the flow counts as denied.
const QUIET_PERIOD: Duration = Duration::from_millis(100);
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A continuous stream of datagrams between two pods, which records when the last one arrived.
struct DatagramStream {
    begin: Instant,
    stop: Arc<AtomicBool>,
    /// Arrival time of the last datagram, in microseconds since `begin`.
    last: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl DatagramStream {
    fn start(from: &Place, to: &Place) -> DatagramStream {
        let at = SocketAddr::new(to.address, 9000);
        let receiver = inside(&to.netns, || UdpSocket::bind(at)).expect("a socket");
        receiver.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        let sender = inside(&from.netns, || UdpSocket::bind((from.address, 0))).expect("a socket");
        let (begin, stop, last) =
            (Instant::now(), Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (sends, receives, heard) = (stop.clone(), stop.clone(), last.clone());
        let sending = thread::spawn(move || {
            while !sends.load(Ordering::Relaxed) {
                // Ignore send errors: a denied datagram simply does not arrive.
                let _ = sender.send_to(b"x", at);
                thread::sleep(SEND_INTERVAL);
            }
        });
        let receiving = thread::spawn(move || {
            while !receives.load(Ordering::Relaxed) {
                if receiver.recv(&mut [0; 8]).is_ok() {
                    heard.store(begin.elapsed().as_micros() as u64, Ordering::Relaxed);
                }
            }
        });
        DatagramStream { begin, stop, last, threads: vec![sending, receiving] }
    }

    fn last(&self) -> Instant {
        self.begin + Duration::from_micros(self.last.load(Ordering::Relaxed))
    }

    /// Waits for a policy change to take effect. If `denied`, returns the arrival time of the last datagram. Otherwise, returns
    /// that of the first datagram since `after`.
    fn wait_for_change(&self, denied: bool, after: Instant) -> Instant {
        match denied {
            true => wait_until("datagrams stop", WAIT_TIMEOUT, || self.last().elapsed() > QUIET_PERIOD),
            false => {
                while self.last() < after {
                    assert!(after.elapsed() < WAIT_TIMEOUT, "no datagram");
                    thread::sleep(SEND_INTERVAL);
                }
            }
        }
        self.last()
    }
}

impl Drop for DatagramStream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

pub(crate) fn seen_by_packets(state: &State) {
    let lab = state.lab();
    add_pods(lab, &["watched@n1", "watcher@n1"]);
    let [from, to] = ["watcher", "watched"].map(|pod| Place::pod(lab, pod));
    let rain = DatagramStream::start(&from, &to);
    let store = lab.open_store();
    let write = |denied: bool| {
        let from = if denied { "app=nobody" } else { "app=watcher" };
        store.write_all(&[entry("to-watched", "app=watched", Some(from))]).expect("to write");
    };
    write(false);
    wait_until("datagrams", WAIT_TIMEOUT, || rain.last().elapsed() < QUIET_PERIOD);
    let mut seen = [Vec::new(), Vec::new()];
    let applies = times(APPLIES);
    for number in 0..applies {
        // Let the agent become idle between changes.
        thread::sleep(QUIET_PERIOD);
        let denied = number % 2 == 0;
        let start = Instant::now();
        write(denied);
        seen[usize::from(denied)].push(rain.wait_for_change(denied, start).saturating_duration_since(start));
    }
    let [allowed, denied] = seen;
    figures::spread("New allow rule, until the first packet arrives", allowed, &[(50, 20.0)]);
    figures::spread("New deny rule, until the last packet arrives", denied, &[(50, 20.0)]);
    lab.write_entries(&[("policy/default/to-watched".into(), None)]);
}
