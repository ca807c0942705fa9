//! A TCP transfer with full-sized packets that measures its longest stall.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tartan_scenarios::{Place, inside, wait_until};

use crate::WAIT_TIMEOUT;

const PORT: u16 = 9001;
/// Read and write timeout. After each timeout, the sender and the receiver check whether they must stop.
const IO_TIMEOUT: Duration = Duration::from_millis(50);
/// Number of bytes in one write. The sender pauses after each write to leave CPU time for other tests.
const CHUNK_SIZE: usize = 64 << 10;
const PAUSE: Duration = Duration::from_millis(5);
/// Bytes of new data that must arrive before a transfer counts as flowing.
const MIN_PROGRESS: usize = 16 * CHUNK_SIZE;

/// A running transfer of about 10 MB/s.
pub(crate) struct Transfer {
    stop: Arc<AtomicBool>,
    /// Bytes that the sender's kernel has accepted.
    sent: Arc<AtomicUsize>,
    /// Bytes that the receiver has read.
    received: Arc<AtomicUsize>,
    sender: JoinHandle<()>,
    receiver: JoinHandle<Duration>,
}

impl Transfer {
    pub(crate) fn start(from: &Place, to: &Place) -> Transfer {
        let listener = inside(&to.netns, || TcpListener::bind((to.address, PORT))).unwrap();
        let mut client = inside(&from.netns, || TcpStream::connect((to.address, PORT))).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.set_write_timeout(Some(IO_TIMEOUT)).unwrap();
        server.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let (sent, received) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let (sends, receives, written, count) = (stop.clone(), stop.clone(), sent.clone(), received.clone());
        let sender = thread::spawn(move || {
            while !sends.load(Ordering::Relaxed) {
                // If the send buffer is full, the write times out and the loop tries again.
                written.fetch_add(client.write(&[0; CHUNK_SIZE]).unwrap_or(0), Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
        });
        let receiver = thread::spawn(move || {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            let mut buffer = vec![0; CHUNK_SIZE];
            while !receives.load(Ordering::Relaxed) {
                if let Ok(length @ 1..) = server.read(&mut buffer) {
                    count.fetch_add(length, Ordering::Relaxed);
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
            }
            longest.max(last.elapsed())
        });
        Transfer { stop, sent, received, sender, receiver }
    }

    /// Waits until the receiver gets data that was written after this call. Earlier data may have crossed the link before a
    /// fault.
    #[track_caller]
    pub(crate) fn wait_until_flowing(&self) {
        let target = self.sent.load(Ordering::Relaxed) + MIN_PROGRESS;
        wait_until("the transfer makes progress", WAIT_TIMEOUT, || {
            self.received.load(Ordering::Relaxed) >= target
        });
    }

    /// Waits until data flows, and then stops the transfer. Returns the longest time during which no data arrived.
    #[track_caller]
    pub(crate) fn finish(self) -> Duration {
        self.wait_until_flowing();
        self.stop.store(true, Ordering::Relaxed);
        self.sender.join().unwrap();
        self.receiver.join().unwrap()
    }
}
