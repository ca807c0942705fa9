//! The program `tartan`. Its code is in the library, so that `tartan-static` can link it a second time.

/// The Git commit of this build. It is read here and not in the library, so that a new commit recompiles only this file.
const COMMIT: &str = git_version::git_version!(
    args = ["--always", "--dirty", "--abbrev=8", "--exclude=*"],
    fallback = "unknown"
);

fn main() -> std::process::ExitCode {
    tartan::main(COMMIT)
}
