//! Keeps the sockets that own Tartan's nftables tables in systemd's file descriptor store (systemd.service(5)). The tables then
//! survive `nft flush ruleset` while no agent runs.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tartan_kernel::Kernel;
use tracing::warn;

/// `SD_LISTEN_FDS_START`.
const FIRST_PASSED: RawFd = 3;
/// How long systemd may take to close the previous agent's sockets.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Closes the copies of the stored sockets that systemd has passed to this process. Call this before opening any file.
pub fn close_passed() {
    let number = |name: &str| std::env::var(name).ok()?.parse::<i32>().ok();
    if number("LISTEN_PID") == Some(std::process::id().cast_signed()) {
        for fd in FIRST_PASSED..FIRST_PASSED + number("LISTEN_FDS").unwrap_or(0) {
            // After a restart in the same process, they are closed already.
            let _ = nix::unistd::close(fd);
        }
    }
}

/// Takes the tables from the previous agent's sockets, and stores this agent's. Does nothing if the service has no store.
pub fn take_over(kernel: &mut Kernel) {
    if std::env::var_os("FDSTORE").is_none() {
        return;
    }
    super::notify("FDSTOREREMOVE=1\nFDNAME=tables");
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while !kernel.adopt_tables() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    let sockets: Vec<RawFd> = kernel.table_owners().iter().map(AsRawFd::as_raw_fd).collect();
    if let Err(error) = store(&sockets) {
        warn!("a firewall reload would remove the policies while the agent is down: {error}");
    }
}

fn store(sockets: &[RawFd]) -> io::Result<()> {
    let manager = std::env::var_os("NOTIFY_SOCKET").ok_or(io::ErrorKind::NotFound)?;
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&super::address_of(&manager)?)?;
    // Without `FDPOLL=0`, systemd would close a socket that reports an error.
    let text = [IoSlice::new(b"FDSTORE=1\nFDNAME=tables\nFDPOLL=0")];
    sendmsg::<()>(socket.as_raw_fd(), &text, &[ControlMessage::ScmRights(sockets)], MsgFlags::empty(), None)?;
    Ok(())
}
