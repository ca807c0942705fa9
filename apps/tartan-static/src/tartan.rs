//! `tartan`, to be linked statically.

fn main() -> std::process::ExitCode {
    tartan::main()
}
