//! A virtual machine that boots, runs one command and shuts down.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use thiserror::Error;

use crate::archive::{self, Entry};
use crate::cache::{Cache, Release};

const INIT: &str = include_str!("../guest/init.sh");
const START: &str = include_str!("../guest/start.sh");
const RUN: &str = include_str!("../guest/run.sh");
const UNIT: &str = include_str!("../guest/run.service");

/// The configuration of a virtual machine.
#[derive(Debug, Clone)]
pub struct Guest {
    /// The Debian release of the guest's root file system and kernel.
    pub release: Release,
    /// Host folders to mount in the guest, read-only and at the same path.
    pub folders: Vec<PathBuf>,
    /// A persistent root file system image ([`Cache::copy_root`]). With an image, systemd boots and then runs the command.
    /// Without one, only the command runs, and its writes are discarded.
    pub disk: Option<PathBuf>,
    /// The guest's network card, which it sees as `eth0`.
    pub card: Option<NetworkCard>,
    /// Kernel modules to load explicitly, because nothing loads them automatically.
    pub modules: Vec<String>,
    /// True if the guest's clock follows its executed instructions, so that timeouts in the guest do not expire on a busy host.
    pub own_time: bool,
    /// Maximum run time of the virtual machine.
    pub limit: Duration,
}

/// A virtio network card. The guest needs the module `virtio_net`.
#[derive(Debug, Clone)]
pub struct NetworkCard {
    /// The TAP device that the card is connected to, in the network namespace of the thread that runs the guest.
    pub tap: String,
    /// The card's MAC address.
    pub mac: String,
    /// Whether the card offloads checksums and segmentation in both directions.
    pub has_offloads: bool,
}

impl NetworkCard {
    fn arguments(&self) -> [String; 4] {
        let NetworkCard { tap, mac, has_offloads } = self;
        // Without the virtio header, QEMU offers the guest no offloads (hw/net/virtio-net.c, `virtio_net_get_features`).
        let header = if *has_offloads { "on" } else { "off" };
        [
            "-netdev".into(),
            format!("tap,id=card,ifname={tap},script=no,downscript=no,vnet_hdr={header}"),
            "-device".into(),
            format!("virtio-net-pci,netdev=card,mac={mac},romfile="),
        ]
    }
}

/// The error when a virtual machine stops without reporting the command's exit code.
#[derive(Debug, Error)]
#[error("the virtual machine stopped without an exit code; the end of its log:\n{log}")]
pub struct NoAnswer {
    log: String,
}

/// Child processes that are killed when this value is dropped.
struct Children(Vec<Child>);

impl Drop for Children {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Guest {
    /// Runs a command as root in the guest, with this process's working directory and `TARTAN_…` variables. Forwards the
    /// command's output, and returns its exit code.
    ///
    /// # Errors
    /// Returns [`NoAnswer`] if the guest reports no exit code. Also fails if the machine cannot start or exceeds its time
    /// limit.
    pub fn run(&self, cache: &Cache, command: &[String]) -> Result<i32> {
        let place = tempfile::tempdir()?;
        let (initramfs, log, answer) =
            (place.path().join("initramfs"), place.path().join("log"), place.path().join("answer"));
        fs::write(&initramfs, self.initramfs(cache, command)?)?;
        let mut children = Children(Vec::new());
        let limit = self.limit.as_secs().to_string();
        // Both `timeout` and QEMU are killed when their parent exits. Otherwise a leftover `timeout` would keep the machine's
        // processes alive.
        let mut words: Vec<String> = ["--pdeathsig", "KILL", "--"].map(String::from).into();
        words.extend(["timeout", "--foreground", "--kill-after=3", &limit].map(String::from));
        words.extend(kill_with_parent());
        words.extend(cache.tool("bin/qemu-system-x86_64"));
        words.extend(self.machine(cache, &initramfs));
        for (name, file, device) in [
            ("out", Path::new("/dev/stdout"), Some("virtserialport,nr=1")),
            ("err", Path::new("/dev/stderr"), Some("virtserialport,nr=2")),
            ("answer", &answer, Some("virtserialport,nr=3")),
            ("log", &log, None),
        ] {
            words.extend(["-chardev".into(), format!("file,id={name},path={},append=on", file.display())]);
            words.extend(
                device.into_iter().flat_map(|device| ["-device".into(), format!("{device},chardev={name}")]),
            );
        }
        words.extend(["-serial", "chardev:log"].map(String::from));
        for (number, folder) in self.folders.iter().enumerate() {
            let socket = place.path().join(format!("folder{number}"));
            children.0.push(share(cache, folder, &socket)?);
            words.extend(["-chardev".into(), format!("socket,id=folder{number},path={}", socket.display())]);
            let device = format!("vhost-user-fs-pci,chardev=folder{number},tag=folder{number}");
            words.extend(["-device".into(), device]);
        }
        let mut machine = Command::new("setpriv");
        let status = machine.args(&words).stdin(Stdio::null()).status().context("cannot start setpriv")?;
        let answer = fs::read_to_string(&answer).unwrap_or_default();
        if status.code() == Some(124) {
            bail!("the virtual machine was stopped after {} s", self.limit.as_secs());
        }
        answer.trim().parse().map_err(|_| NoAnswer { log: end_of(&log) }.into())
    }

    fn machine(&self, cache: &Cache, initramfs: &Path) -> Vec<String> {
        let tools = cache.tools().display().to_string();
        let kernel = cache.kernel(self.release).display().to_string();
        let disk = |path: &dyn std::fmt::Display, how: &str| {
            ["-drive".into(), format!("file={path},format=raw,if=virtio,file.locking=off,{how}")]
        };
        // Skip the kernel's crypto self-tests, which would take a fifth of the boot time.
        let append =
            "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests initcall_blacklist=jent_mod_init";
        let time: &[&str] = if self.own_time {
            &["-accel", "tcg,thread=single", "-icount", "shift=0,sleep=on", "-rtc", "clock=vm"]
        } else {
            &["-accel", "tcg,thread=multi", "-smp", "2"]
        };
        let fixed = [
            "-machine",
            "pc,memory-backend=memory",
            "-cpu",
            "qemu64,+rdrand",
            "-m",
            "2048",
            "-object",
            "memory-backend-memfd,id=memory,size=2048M,share=on",
            "-nodefaults",
            "-display",
            "none",
            "-no-reboot",
            "-device",
            "virtio-serial",
            "-append",
            append,
        ];
        let mut words: Vec<String> = time.iter().chain(&fixed).map(|word| (*word).to_owned()).collect();
        words.extend([
            "-L".into(),
            format!("{tools}/usr/share/qemu"),
            "-L".into(),
            format!("{tools}/usr/share/seabios"),
        ]);
        words.extend([
            "-kernel".into(),
            format!("{kernel}/vmlinux"),
            "-initrd".into(),
            initramfs.display().to_string(),
        ]);
        words.extend(match &self.disk {
            Some(path) => disk(&path.display(), "cache=unsafe"),
            None => disk(&cache.root(self.release).display(), "snapshot=on,cache=unsafe"),
        });
        words.extend(disk(&format!("{kernel}/modules.ext4"), "readonly=on"));
        words.extend(self.card.iter().flat_map(NetworkCard::arguments));
        words
    }

    fn initramfs(&self, cache: &Cache, command: &[String]) -> Result<Vec<u8>> {
        let folders: String = self.folders.iter().map(|folder| format!("{}\n", folder.display())).collect();
        let mut entries: Vec<Entry> =
            ["bin", "dev", "proc", "sys", "root", "run", "early"].map(Entry::folder).into();
        entries.extend([
            Entry::program("init", INIT),
            Entry::program("bin/busybox", fs::read(cache.tools().join("usr/bin/busybox"))?),
            Entry::program("run/start", START),
            Entry::program("run/run", RUN),
            Entry::file("run/command", script(command)?),
            Entry::file("run/folders", folders),
            Entry::file("run/modules", self.modules.join("\n")),
        ]);
        entries.extend(self.disk.iter().map(|_| Entry::file("run/run.service", UNIT)));
        let mut early: Vec<PathBuf> = fs::read_dir(cache.kernel(self.release).join("early"))?
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<_>>()?;
        early.sort();
        for module in early {
            let name = module.file_name().map(OsStr::to_string_lossy).unwrap_or_default();
            entries.push(Entry::file(&format!("early/{name}"), fs::read(&module)?));
        }
        Ok(archive::write(&entries))
    }
}

/// Returns a command prefix that kills the program when its parent exits or is killed (setpriv(1)).
fn kill_with_parent() -> [String; 5] {
    ["setpriv", "--pdeathsig", "KILL", "--", "nice"].map(String::from)
}

/// Starts virtiofsd, which shares a folder with the guest through a socket.
fn share(cache: &Cache, folder: &Path, socket: &Path) -> Result<Child> {
    let [first, rest @ ..] = kill_with_parent();
    let mut command = Command::new(first);
    command.args(rest).args(cache.tool("libexec/virtiofsd"));
    command
        .arg(format!("--socket-path={}", socket.display()))
        .arg(format!("--shared-dir={}", folder.display()));
    command.args(["--sandbox=none", "--log-level=error", "--readonly"]).stdin(Stdio::null());
    let child = command.spawn().context("cannot start setpriv")?;
    let begin = std::time::Instant::now();
    while !socket.exists() {
        if begin.elapsed() > Duration::from_secs(10) {
            bail!("{} cannot be shared with the virtual machine", folder.display());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(child)
}

fn script(command: &[String]) -> Result<String> {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let variables = std::env::vars().filter(|(name, _)| name.starts_with("TARTAN_"));
    let variables: String =
        variables.map(|(name, value)| format!("export {name}={}\n", quoted(&value))).collect();
    let words: Vec<String> = command.iter().map(|word| quoted(word)).collect();
    let folder = quoted(&std::env::current_dir()?.display().to_string());
    Ok(format!("{variables}cd {folder} 2>/dev/null || cd /\nexec {}\n", words.join(" ")))
}

fn end_of(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines.iter().skip(lines.len().saturating_sub(30)).map(|line| format!("{line}\n")).collect()
}
