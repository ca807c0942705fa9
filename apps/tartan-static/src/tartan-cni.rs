//! `tartan-cni`, to be linked statically.

fn main() -> std::process::ExitCode {
    tartan_cni::main()
}
