//! A sandbox of private namespaces, in which the commands of a manual page can create the lab `lab` and write to `/etc` and
//! `/run`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Output, Stdio};

use tartan_docs::root;
use tartan_scenarios::programs;

/// The working directory of all steps. It has a link to `docs`, for the examples there.
const WORK: &str = "/run/work";
/// The script of the sandbox's init process, which reaps the other processes. `$1` is the working directory, and `$2` the
/// source directory.
const INIT: &str = r#"
mount -t tmpfs tmpfs /run
mkdir "$1" /run/etc /run/etc-work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work /etc
ln -s "$2/docs" "$1/docs"
ip link set lo up
echo ready
while :; do sleep 1000 & wait; done
"#;

/// Private mount, PID and network namespaces. Dropping this value kills all processes in them.
pub(crate) struct Sandbox {
    unshare: Child,
    first_process: String,
}

impl Sandbox {
    pub(crate) fn start() -> Sandbox {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "unshare", "--mount", "--net", "--pid", "--mount-proc"]);
        command.args(["--fork", "--kill-child", "--", "sh", "-euc", INIT, "sh", WORK]).arg(root());
        let mut unshare = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(unshare.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", unshare.id())).unwrap();
        Sandbox { unshare, first_process: children.trim().to_owned() }
    }

    /// Runs a script. On a node of the lab, `tartan` queries that node's agent, as on a real host.
    pub(crate) fn run(&self, node: &str, script: &str) -> Output {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.first_process, "--mount", "--net", "--pid", "env", "-i", "-C", WORK]);
        command.arg(format!("PATH={}:/usr/sbin:/usr/bin:/sbin:/bin", programs().display()));
        if !node.is_empty() {
            command.arg(format!("TARTAN_SOCKET=/run/tartan-lab/lab/{node}/tartand.sock"));
            command.args(["tartan", "lab", "node", "exec", node, "--"]);
        }
        command.args(["sh", "-euc", script]).stdin(Stdio::null()).output().unwrap()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
    }
}
