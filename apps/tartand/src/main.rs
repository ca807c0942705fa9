//! The program `tartand`. Its code is in the library, so that `tartan-static` can link it a second time.

fn main() -> std::process::ExitCode {
    tartand::main()
}
