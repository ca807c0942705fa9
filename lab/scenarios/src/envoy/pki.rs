//! Certificates for a test service mesh. Each identifies a service account by its SPIFFE ID.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair, SanType,
    date_time_ymd,
};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

/// The file name of the CA certificate, which is in the same directory as the issued certificates.
const AUTHORITY: &str = "ca.crt";
/// The DNS name in every issued certificate. Mesh clients verify only the CA, so all servers can share one name.
const SERVER: &str = "server.test";

/// A certificate authority (CA), and the directory with the certificates that it has issued. All keys use P-256, because
/// Envoy does not offer P-384 by default.
pub struct Pki {
    authority: CertifiedIssuer<'static, KeyPair>,
    folder: PathBuf,
}

impl Pki {
    /// Creates a CA, and writes its certificate to `ca.crt` in `folder`.
    pub fn new(folder: &Path) -> Pki {
        let mut params = params("tartan-lab", Vec::new());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let authority = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        fs::write(folder.join(AUTHORITY), authority.pem()).expect("to write");
        Pki { authority, folder: folder.into() }
    }

    /// Issues a certificate for a service account, and writes it to `<file>.crt` and `<file>.key`.
    pub fn issue(&self, file: &str, namespace: &str, account: &str) {
        let id = format!("spiffe://cluster.local/ns/{namespace}/sa/{account}");
        // Envoy uses the first URI name as the principal.
        let names = vec![
            SanType::URI(id.try_into().expect("ASCII")),
            SanType::DnsName(SERVER.try_into().expect("ASCII")),
        ];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params(account, names).signed_by(&key, &self.authority).expect("a certificate");
        fs::write(self.path(file, "crt"), certificate.pem()).expect("to write");
        fs::write(self.path(file, "key"), key.serialize_pem()).expect("to write");
    }

    /// Returns the directory with the certificates and keys.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Creates a TLS client connection that authenticates with the certificate `<file>.crt`.
    pub(super) fn client(&self, file: &str) -> ClientConnection {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.der().clone()).expect("an authority");
        let certificate = CertificateDer::from_pem_file(self.path(file, "crt")).expect("a certificate");
        let key = PrivateKeyDer::from_pem_file(self.path(file, "key")).expect("a key");
        #[expect(
            deprecated,
            reason = "all of Tartan's TLS uses ring, which has no post-quantum key exchange"
        )]
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions of TLS")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)
            .expect("a certificate with its key");
        ClientConnection::new(Arc::new(config), SERVER.try_into().expect("a name")).expect("a client")
    }

    fn path(&self, file: &str, kind: &str) -> PathBuf {
        self.folder.join(format!("{file}.{kind}"))
    }
}

/// Returns certificate parameters with this common name. A service account's name must differ from the CA's, because a
/// certificate whose subject equals its issuer is treated as self-signed.
fn params(name: &str, alternative_names: Vec<SanType>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.subject_alt_names = alternative_names;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2100, 1, 1));
    params
}
