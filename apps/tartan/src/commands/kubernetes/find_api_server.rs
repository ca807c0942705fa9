//! `tartan find-api-server`: reads the API server's address from the kubelet's kubeconfig, and writes it to a file for the
//! agent. The command runs in a separate container, so that the agent never sees the kubelet's credentials.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::Value;
use tartan_api::api_servers::{OF_KUBELET, SAVED};

use crate::output::say;

/// File names of the kubelet's kubeconfig, in this order: kubeadm; k3s and RKE2; Talos; MicroK8s; most other installers.
const FILES: [&str; 5] =
    ["kubelet.conf", "kubelet.kubeconfig", "kubeconfig-kubelet", "kubelet.config", "kubeconfig"];

#[derive(Debug, Args)]
pub(crate) struct FindApiServer {
    /// The directory with the kubelet's kubeconfig
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// A state directory from which to copy the addresses that an agent has saved
    #[arg(long, value_name = "DIR", env = "TARTAN_AGENT_STATE_DIR")]
    copy_from: Option<PathBuf>,
    /// The directory to write to
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tartan")]
    state_dir: PathBuf,
}

pub(crate) fn find_api_server(args: &FindApiServer) -> Result<()> {
    if let Some(folder) = &args.copy_from
        && let Ok(saved) = std::fs::read(folder.join(SAVED))
    {
        tartan_files::replace(&args.state_dir.join(SAVED), &saved, 0o644)
            .context("cannot copy the agent's addresses")?;
    }
    let found = FILES.iter().find_map(|name| address(&std::fs::read_to_string(args.folder.join(name)).ok()?));
    let Some(address) = found else {
        say(format_args!(
            "warning: kubeletConfigDir has no kubeconfig of the kubelet; without kube-proxy, set kubeletConfigDir or apiServerHost"
        ));
        return Ok(());
    };
    let file = args.state_dir.join(OF_KUBELET);
    tartan_files::replace(&file, address.as_bytes(), 0o644)
        .with_context(|| format!("cannot write {}", file.display()))?;
    say(format_args!("the kubelet reaches the API server at {address}"));
    Ok(())
}

/// Returns `HOST:PORT` of the first cluster in a kubeconfig.
fn address(kubeconfig: &str) -> Option<String> {
    let kubeconfig: Value = serde_saphyr::from_str(kubeconfig).ok()?;
    let server = kubeconfig
        .pointer("/clusters/0/cluster/server")?
        .as_str()?
        .strip_prefix("https://")?
        .split('/')
        .next()?;
    let has_port = server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    Some(if has_port { server.into() } else { format!("{server}:443") })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_files_of_talos_and_microk8s_are_found() {
        for name in ["kubeconfig-kubelet", "kubelet.config"] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path();
            fs::write(path.join(name), "clusters: [{cluster: {server: 'https://127.0.0.1:7445'}}]").unwrap();
            find_api_server(&FindApiServer { folder: path.into(), copy_from: None, state_dir: path.into() })
                .unwrap();
            assert_eq!(fs::read_to_string(path.join(OF_KUBELET)).unwrap(), "127.0.0.1:7445");
        }
    }

    #[test]
    fn port_defaults_to_443() {
        let of = |server: &str| address(&format!("clusters: [{{cluster: {{server: '{server}'}}}}]"));
        let found =
            ["https://192.0.2.1:6443", "https://[fd00::1]/", "https://api.example.com", "http://a"].map(of);
        assert_eq!(
            found.each_ref().map(Option::as_deref),
            [Some("192.0.2.1:6443"), Some("[fd00::1]:443"), Some("api.example.com:443"), None]
        );
    }
}
