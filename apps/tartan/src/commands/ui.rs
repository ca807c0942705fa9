//! `tartan ui`: serves a read-only page about the cluster's traffic and nodes. The page's sources are in `apps/tartan/ui`.

mod data;
mod explanation;
mod site;
mod timeline;

use std::io::{self, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use tartan_api::rpc::Request;
use tartan_http::{HttpError, Limits, Listen, serve_with_limits};

use crate::args::UiArgs;
use crate::client::agent::Agent;
use crate::client::fleet::Fleet;
use crate::client::target::Shared;
use crate::input::usage::Usage;
use crate::output::{print, say};
use data::Data;
use site::Site;

/// How long a node may take to answer before the page shows it as missing.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for one HTTP request. It is long because, in a large cluster, a request runs kubectl once for each node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Serves the page until the process is interrupted.
pub(crate) fn run(shared: &Shared, args: &UiArgs) -> Result<()> {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    // Browsers refuse to run as root.
    let may_open = !args.no_open && has_display && !nix::unistd::geteuid().is_root();
    let opener = if may_open { start_opener().ok() } else { None };
    shared.enter_lab()?;
    let fleet = Fleet::new(shared, NODE_TIMEOUT)?;
    fleet.check()?;
    // The page can wait for an agent that is down, but not for a permission.
    if shared.cluster.is_none() && !shared.selects_many() {
        let socket = shared.socket()?;
        match access(&socket, AccessFlags::W_OK) {
            Err(Errno::EACCES) => drop(Agent::Socket(socket).answer(&Request::Nodes)?),
            Err(Errno::ENOENT) => say(format_args!(
                "warning: no agent is at {}; the page waits for it. For a lab, add --lab",
                socket.display()
            )),
            _ => {}
        }
    }
    let token = secret()?;
    let ticket = if opener.is_some() { Some(secret()?) } else { None };
    let site = Arc::new(Site::new(token.clone(), ticket.clone(), Data::new(fleet)));
    let limits = Limits { time: REQUEST_TIMEOUT, connections: 64, ..Limits::default() };
    let serving =
        serve_with_limits(&Listen::Loopback(args.listen), site, limits).map_err(|error| match error {
            HttpError::Bind { source, .. } => {
                Usage(format!("cannot listen on {}: {source}; choose another port", args.listen)).into()
            }
            other => anyhow!(other),
        })?;
    let origin = format!("http://{}", serving.address().unwrap_or(args.listen));
    print(&format!("{origin}/?token={token}\n"))?;
    say(format_args!("serving the page; press Ctrl-C to stop"));
    let is_open = match (opener, ticket) {
        (Some(opener), Some(ticket)) => open_browser(opener, &format!("{origin}/open/{ticket}")),
        _ => false,
    };
    if !args.no_open && !is_open {
        say(format_args!("open the URL in a browser on this machine, or forward its port with ssh -L"));
    }
    loop {
        std::thread::park();
    }
}

fn secret() -> Result<String> {
    let mut random = [0_u8; 16];
    getrandom::fill(&mut random).context("cannot create a token")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(random)))
}

/// Starts a process that reads a URL and opens it. It stays outside a lab's user namespace, where the browser would be root.
fn start_opener() -> io::Result<Child> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", r#"read -r url && exec xdg-open "$url" </dev/null"#]);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Returns false if the URL cannot be opened.
fn open_browser(mut opener: Child, url: &str) -> bool {
    let Some(mut input) = opener.stdin.take() else { return false };
    writeln!(input, "{url}").is_ok() && opener.wait().is_ok_and(|status| status.success())
}
