//! Remembers across restarts that the underlay drops VXLAN packets without a UDP checksum. The flow cache would otherwise send
//! such packets until the probes have found that out again.

use std::path::PathBuf;
use std::time::Duration;

use tracing::warn;

/// How long the probes get to confirm an earlier agent's result.
const CONFIRMATION_TIME: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct ChecksumNeed {
    /// The file that exists while checksums are needed.
    file: Option<PathBuf>,
    is_recorded: bool,
}

impl ChecksumNeed {
    pub(super) fn kept_in(file: PathBuf) -> ChecksumNeed {
        ChecksumNeed { is_recorded: file.exists(), file: Some(file) }
    }

    /// Takes the result of probes that have run for this long, and returns true if packets need a checksum.
    pub(super) fn update(&mut self, is_found: bool, probed_for: Duration) -> bool {
        let is_needed = is_found || (self.is_recorded && probed_for < CONFIRMATION_TIME);
        if let Some(file) = self.file.as_ref().filter(|_| is_needed != self.is_recorded) {
            let result = if is_needed { std::fs::write(file, "") } else { std::fs::remove_file(file) };
            if let Err(error) = result {
                warn!("cannot update {}: {error}", file.display());
            }
            self.is_recorded = is_needed;
        }
        is_needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_agent_assumes_the_need_until_its_probes_have_had_their_time() {
        let folder = tempfile::tempdir().unwrap();
        let start = || ChecksumNeed::kept_in(folder.path().join("needs-checksums"));
        assert!(!start().update(false, Duration::ZERO));
        assert!(start().update(true, Duration::ZERO));
        assert!(start().update(false, Duration::ZERO));
        assert!(!start().update(false, CONFIRMATION_TIME));
        assert!(!start().update(false, Duration::ZERO));
    }
}
