//! `tartand`, to be linked statically.

fn main() -> std::process::ExitCode {
    tartand::main()
}
