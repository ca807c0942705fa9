//! The program `tartan-cni`. Its code is in the library, so that `tartan-static` can link it a second time.

fn main() -> std::process::ExitCode {
    tartan_cni::main()
}
