//! Compiles the BPF programs with clang.

use std::env;
use std::path::PathBuf;
use std::process::Command;

/// Each object file, with its source and its own compiler flags.
const OBJECTS: [(&str, &str, &[&str]); 3] = [
    ("guard.bpf.o", "src/guard.bpf.c", &[]),
    ("cache.bpf.o", "src/cache.bpf.c", &[]),
    ("guarded_cache.bpf.o", "src/cache.bpf.c", &["-DWITH_GUARD"]),
];

fn main() -> Result<(), String> {
    println!("cargo::rerun-if-changed=src");
    println!("cargo::rerun-if-env-changed=CLANG");
    let clang = env::var("CLANG").unwrap_or_else(|_| "clang".into());
    let out = PathBuf::from(env::var("OUT_DIR").map_err(|error| error.to_string())?);
    // The BPF target must have the byte order of the machine that Tartan is built for.
    let target = match env::var("CARGO_CFG_TARGET_ENDIAN").as_deref() {
        Ok("big") => "bpfeb",
        _ => "bpfel",
    };
    for (object, source, flags) in OBJECTS {
        // Strict aliasing is off, because the programs read the same header bytes through pointers of several types.
        let status = Command::new(&clang)
            .args(["-target", target, "-mcpu=v3", "-O2", "-g", "-fno-strict-aliasing", "-Wall", "-Wextra", "-Werror"])
            .args(flags)
            .args(["-c", source, "-o"])
            .arg(out.join(object))
            .status()
            .map_err(|error| {
                format!(
                    "cannot start {clang}: {error}\n  clang is required to compile the BPF programs: apt-get install clang, or set CLANG"
                )
            })?;
        if !status.success() {
            return Err(format!("{clang} cannot compile {source} for BPF: {status}"));
        }
    }
    Ok(())
}
