//! A cluster's certificate authority, the certificates that it issues, and kubeconfig files for clients.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

/// The file name of the CA certificate, which is stored next to the certificates that the CA issued.
pub(crate) const AUTHORITY: &str = "ca.crt";

/// Issues the certificates of a cluster.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The subject of a certificate, from which the API server takes the user and group
/// (https://kubernetes.io/docs/reference/access-authn-authz/authentication/#x509-client-certificates).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Subject<'a> {
    pub(crate) user: &'a str,
    pub(crate) group: Option<&'a str>,
    /// The subject alternative names of a server certificate: DNS names and IP addresses.
    pub(crate) alt_names: &'a [String],
}

impl Authority {
    pub(crate) fn new() -> Result<Authority> {
        let mut params = CertificateParams::default();
        params.distinguished_name = name("tartan-lab", None);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Authority(CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )?))
    }

    /// Writes the CA certificate into `folder`.
    pub(crate) fn write_ca_certificate(&self, folder: &Path) -> Result<()> {
        write(&folder.join(AUTHORITY), &self.0.pem())
    }

    /// Issues a certificate for `subject`, and writes `FILE.crt` and `FILE.key`.
    pub(crate) fn issue(&self, folder: &Path, file: &str, subject: Subject<'_>) -> Result<()> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(subject.alt_names)?;
        params.distinguished_name = name(subject.user, subject.group);
        let certificate = params.signed_by(&key, &self.0)?;
        write(&folder.join(format!("{file}.crt")), &certificate.pem())?;
        write(&folder.join(format!("{file}.key")), &key.serialize_pem())
    }

    /// Issues a client certificate, and writes a kubeconfig `FILE.conf` that uses it for the server at the URL `server`.
    pub(crate) fn issue_kubeconfig(
        &self,
        folder: &Path,
        file: &str,
        subject: Subject<'_>,
        server: &str,
    ) -> Result<()> {
        self.write_ca_certificate(folder)?;
        self.issue(folder, file, subject)?;
        let user = json!({"client-certificate": format!("{file}.crt"), "client-key": format!("{file}.key")});
        write_client_config(&folder.join(format!("{file}.conf")), server, user)
    }
}

/// Writes the key pair that signs and verifies service account tokens.
pub(crate) fn write_token_keys(folder: &Path) -> Result<()> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    write(&folder.join("accounts.key"), &key.serialize_pem())?;
    write(&folder.join("accounts.pub"), &key.public_key_pem())
}

/// Writes a kubeconfig. The file paths in it are relative to the kubeconfig's directory.
pub(crate) fn write_client_config(path: &Path, server: &str, user: Value) -> Result<()> {
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "lab", "cluster": {"server": server, "certificate-authority": AUTHORITY}}],
        "users": [{"name": "lab", "user": user}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    });
    write(path, &format!("{config:#}\n"))
}

fn name(user: &str, group: Option<&str>) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    if let Some(group) = group {
        name.push(DnType::OrganizationName, group);
    }
    name.push(DnType::CommonName, user);
    name
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_refers_to_files_in_its_directory() {
        let folder = tempfile::tempdir().unwrap();
        let subject = Subject { user: "admin", group: Some("system:masters"), alt_names: &[] };
        Authority::new()
            .unwrap()
            .issue_kubeconfig(folder.path(), "admin", subject, "https://192.0.2.1:6443")
            .unwrap();
        let text = fs::read_to_string(folder.path().join("admin.conf")).unwrap();
        let config: Value = serde_json::from_str(&text).unwrap();
        let files = [
            &config["clusters"][0]["cluster"]["certificate-authority"],
            &config["users"][0]["user"]["client-certificate"],
            &config["users"][0]["user"]["client-key"],
        ];
        for file in files {
            let text = fs::read_to_string(folder.path().join(file.as_str().unwrap())).unwrap();
            assert!(text.starts_with("-----BEGIN "), "{text}");
        }
    }
}
