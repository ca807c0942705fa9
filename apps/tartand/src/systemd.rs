//! Integration with systemd: readiness and watchdog notifications (sd_notify(3)), and log levels (sd-daemon(3)).

pub(crate) mod readiness;
pub mod table_owners;

use std::ffi::{OsStr, OsString};
use std::io::{self, Stderr, Write, stderr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use tracing::{Level, Metadata, debug};
use tracing_subscriber::fmt::MakeWriter;

/// Delay before a failed watchdog notification is retried.
const RETRY: Duration = Duration::from_secs(1);

/// Sends a state such as `READY=1` to the service manager. Does nothing if there is no service manager.
pub fn notify(state: &str) {
    if let Some(manager) = std::env::var_os("NOTIFY_SOCKET") {
        send(&manager, state, true);
    }
}

/// Notifies the service manager's watchdog that the event loop is running. Otherwise the manager restarts the agent.
pub(crate) struct Watchdog {
    /// The manager's socket, from `$NOTIFY_SOCKET`.
    manager: OsString,
    /// The time between notifications: half of the watchdog timeout, as sd_watchdog_enabled(3) recommends.
    interval: Duration,
    due: Instant,
}

impl Watchdog {
    /// Reads the watchdog settings from the environment. Returns `None` if no service manager watches this process.
    pub(crate) fn find(now: Instant) -> Option<Watchdog> {
        let limit = std::env::var("WATCHDOG_USEC").ok()?;
        let pid = std::env::var("WATCHDOG_PID").ok();
        Watchdog::new(std::env::var_os("NOTIFY_SOCKET")?, &limit, pid.as_deref(), now)
    }

    /// Parses the watchdog settings. The first notification is due at once, because the manager's timer keeps running
    /// while the agent restarts itself on SIGHUP.
    fn new(manager: OsString, limit: &str, pid: Option<&str>, now: Instant) -> Option<Watchdog> {
        let limit = limit.parse::<u64>().ok().filter(|limit| *limit > 0)?;
        // Child processes inherit the variables, so check that they are meant for this process.
        let is_watched = pid.is_none_or(|pid| pid.parse::<u32>() == Ok(std::process::id()));
        if !is_watched {
            return None;
        }
        Some(Watchdog { manager, interval: Duration::from_micros(limit) / 2, due: now })
    }

    /// Returns the time at which the next notification is due.
    pub(crate) fn due(&self) -> Instant {
        self.due
    }

    /// Notifies the watchdog if a notification is due. Call this after each event loop iteration, with its start time.
    pub(crate) fn report(&mut self, now: Instant) {
        if now < self.due {
            return;
        }
        let is_sent = send(&self.manager, "WATCHDOG=1", false);
        self.due = now + if is_sent { self.interval } else { self.interval.min(RETRY) };
    }
}

/// Sends a state to the service manager, and returns true on success. If the manager's queue is full, blocks if
/// `may_wait` and fails otherwise.
fn send(manager: &OsStr, state: &str, may_wait: bool) -> bool {
    let sent = address_of(manager).and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(!may_wait)?;
        socket.send_to_addr(state.as_bytes(), &address)
    });
    if let Err(error) = &sent {
        debug!("cannot notify the service manager: {error}");
    }
    sent.is_ok()
}

fn address_of(manager: &OsStr) -> io::Result<SocketAddr> {
    match manager.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(manager),
    }
}

/// Returns true if standard error goes to the systemd journal, which adds its own timestamps (systemd.exec(5)).
pub fn logs_to_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    let own = std::fs::metadata("/proc/self/fd/2").map(|file| format!("{}:{}", file.dev(), file.ino()));
    own.is_ok_and(|own| own == stream)
}

/// Writes log lines to standard error. For the systemd journal, each line is prefixed with its level.
#[derive(Debug, Clone, Copy)]
pub struct LogWriter {
    /// True if standard error is connected to the systemd journal.
    pub to_journal: bool,
}

#[derive(Debug)]
pub struct LogLine {
    prefix: Option<&'static str>,
    output: Stderr,
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = LogLine;

    fn make_writer(&'a self) -> LogLine {
        LogLine { prefix: None, output: stderr() }
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> LogLine {
        let prefix = match *line.level() {
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        };
        LogLine { prefix: self.to_journal.then_some(prefix), output: stderr() }
    }
}

impl Write for LogLine {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if let Some(prefix) = self.prefix.take() {
            // Write the prefix and the line in one call, so that other writers' output cannot come between them.
            let line = [prefix.as_bytes(), text].concat();
            return self.output.write_all(&line).map(|()| text.len());
        }
        self.output.write(text)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tartan_docs::root;

    use super::*;

    #[test]
    fn ticks_are_reported_at_half_of_the_watchdogs_limit() {
        let folder = tempfile::tempdir().unwrap();
        let (path, start) = (folder.path().join("notify"), Instant::now());
        let mut watchdog = Watchdog::new(path.clone().into(), "600000000", None, start).unwrap();
        watchdog.report(start);
        assert_eq!(watchdog.due(), start + RETRY, "the manager's socket does not exist yet");
        let manager = UnixDatagram::bind(&path).unwrap();
        manager.set_nonblocking(true).unwrap();
        let is_reported = |second: u64| {
            watchdog.report(start + Duration::from_secs(second));
            let mut state = [0_u8; 64];
            manager.recv(&mut state).is_ok() && state.starts_with(b"WATCHDOG=1")
        };
        assert_eq!([0, 1, 300, 301, 600, 601].map(is_reported), [false, true, false, true, false, true]);
    }

    #[test]
    fn only_the_process_that_is_watched_reports() {
        let own = std::process::id();
        let is_watched = |limit: &str, pid: Option<u32>| {
            let pid = pid.map(|pid| pid.to_string());
            Watchdog::new("/nowhere".into(), limit, pid.as_deref(), Instant::now()).is_some()
        };
        assert!(is_watched("600000000", None) && is_watched("600000000", Some(own)));
        assert!(!is_watched("600000000", Some(own + 1)));
        assert!(!is_watched("0", None) && !is_watched("10min", None));
    }

    /// The agent exits with 2 if its configuration or host is unusable, and with 3 if its store is unreachable.
    #[test]
    fn systemd_waits_before_it_starts_an_agent_again_that_refused_to_run() {
        let unit = std::fs::read_to_string(root().join("deploy/systemd/tartand.service")).unwrap();
        let line = unit.lines().find_map(|line| line.strip_prefix("ExecStopPost=/bin/sh -c '")).unwrap();
        // In a unit file, `$$` stands for one dollar sign (systemd.service(5)).
        let command = line.strip_suffix('\'').unwrap().replace("$$", "$");
        let script = format!("sleep() {{ echo waits; }}; {command}");
        let waits = |status: &str| {
            let mut shell = Command::new("sh");
            let output = shell.args(["-c", &script]).env("EXIT_STATUS", status).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout == b"waits\n"
        };
        assert_eq!(["2", "3", "0", "101", "KILL"].map(waits), [true, true, false, false, false]);
    }
}
