//! Tests TLS, client certificates and user authentication, and the error messages when they are misconfigured.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::server::Cluster;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tartan_store::{Store, StoreError};
use tartan_store_etcd::EtcdFiles;
use tartan_testkit::store_suite::WAIT_TIMEOUT;
use tartan_testkit::store_suite::put;
use tartan_testkit::wait_until;

/// A test certificate authority, with a directory for the files that it issues.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    folder: tempfile::TempDir,
}

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("ca.pem"), issuer.pem()).unwrap();
        Authority { issuer, folder }
    }

    fn ca(&self) -> PathBuf {
        self.folder.path().join("ca.pem")
    }

    /// Issues a certificate for a host name or address. Returns the paths of the certificate and its key.
    fn issue(&self, name: &str, subject: &str) -> (PathBuf, PathBuf) {
        let key = KeyPair::generate().unwrap();
        let cert =
            CertificateParams::new(vec![subject.into()]).unwrap().signed_by(&key, &self.issuer).unwrap();
        let paths = ["crt", "key"].map(|kind| self.folder.path().join(format!("{name}.{kind}")));
        fs::write(&paths[0], cert.pem()).unwrap();
        fs::write(&paths[1], key.serialize_pem()).unwrap();
        let [cert, key] = paths;
        (cert, key)
    }
}

/// Starts an etcd with TLS, whose certificate is issued for `subject`.
fn secure(authority: &Authority, subject: &str, more: &[&str]) -> Cluster {
    let (cert, key) = authority.issue("server", subject);
    let mut flags = vec!["--cert-file".into(), text(&cert), "--key-file".into(), text(&key)];
    flags.extend(more.iter().map(ToString::to_string));
    let mut cluster = Cluster::new(1, &flags, true);
    cluster.start_all();
    cluster
}

fn text(path: &std::path::Path) -> String {
    path.to_str().unwrap().into()
}

/// Waits until listing fails with an error that contains `word`, and returns the error text. Other errors are retried: a server
/// that has just started may not serve yet, and one that gets the wrong protocol may reset the connection before its reply is
/// read.
fn refused(cluster: &Cluster, files: &EtcdFiles, word: &str) -> String {
    let store = cluster.open_by(files);
    let mut told = String::new();
    wait_until(word, WAIT_TIMEOUT, || {
        let error = store.list("").unwrap_err();
        assert!(matches!(error, StoreError::Unavailable { .. }));
        told = std::error::Error::source(&error).unwrap().to_string();
        told.contains(word)
    });
    told
}

fn serves(cluster: &Cluster, files: &EtcdFiles) {
    let store = cluster.open_by(files);
    wait_until("etcd serves", WAIT_TIMEOUT, || store.list("").is_ok());
    let revision = put(&store, "a", "1");
    assert_eq!(store.get("a").unwrap().unwrap().revision, revision);
    assert!(store.watch("", revision).unwrap().changes().is_ok());
    store.take_lease("n1", "id", Duration::from_secs(60), false).unwrap();
    store.renew_lease("n1", "id", Duration::from_secs(60)).unwrap();
}

#[test]
fn a_ca_alone_encrypts_and_another_ca_or_name_is_refused() {
    let (authority, other) = (Authority::new(), Authority::new());
    let cluster = secure(&authority, "127.0.0.1", &[]);
    let by_ca = |ca: PathBuf| EtcdFiles { ca: Some(ca), ..EtcdFiles::default() };
    serves(&cluster, &by_ca(authority.ca()));
    refused(&cluster, &by_ca(other.ca()), "etcd's certificate is not signed by a CA in etcd_ca");
    refused(&cluster, &EtcdFiles::default(), "for TLS set etcd_ca");
    // A CA bundle with several authorities also works.
    let bundle = authority.folder.path().join("bundle.pem");
    let texts = [other.ca(), authority.ca()].map(|path| fs::read_to_string(path).unwrap());
    fs::write(&bundle, texts.concat()).unwrap();
    serves(&cluster, &by_ca(bundle));

    let elsewhere = secure(&authority, "example.org", &[]);
    refused(&elsewhere, &by_ca(authority.ca()), "does not match the host name");
    let plain = Cluster::start(1);
    refused(&plain, &by_ca(authority.ca()), "etcd does not use TLS");
}

#[test]
fn client_certificate_is_sent_and_a_missing_one_is_reported() {
    let authority = Authority::new();
    let ca = text(&authority.ca());
    let cluster = secure(&authority, "127.0.0.1", &["--client-cert-auth", "--trusted-ca-file", &ca]);
    let (cert, key) = authority.issue("client", "n1");
    let files =
        EtcdFiles { ca: Some(authority.ca()), cert: Some(cert), key: Some(key), ..EtcdFiles::default() };
    serves(&cluster, &files);
    refused(
        &cluster,
        &EtcdFiles { ca: Some(authority.ca()), ..EtcdFiles::default() },
        "set etcd_cert and etcd_key",
    );
    let stranger = Authority::new();
    let (cert, key) = stranger.issue("client", "n1");
    let files =
        EtcdFiles { ca: Some(authority.ca()), cert: Some(cert), key: Some(key), ..EtcdFiles::default() };
    refused(&cluster, &files, "check etcd_cert");
}

/// Replaces the files one after the other without restarting the client, as certificate renewal tools do.
#[test]
fn a_renewed_certificate_is_used_without_a_restart() {
    let (authority, stranger) = (Authority::new(), Authority::new());
    let ca = text(&authority.ca());
    let cluster = secure(&authority, "127.0.0.1", &["--client-cert-auth", "--trusted-ca-file", &ca]);
    let (cert, key) = stranger.issue("client", "n1");
    let files = EtcdFiles {
        ca: Some(authority.ca()),
        cert: Some(cert.clone()),
        key: Some(key.clone()),
        ..EtcdFiles::default()
    };
    let store = cluster.open_by(&files);
    assert!(store.list("").is_err());
    let (new_cert, new_key) = authority.issue("client", "n1");
    fs::copy(new_cert, cert).unwrap();
    assert!(store.list("").is_err(), "the old key does not match the new certificate");
    fs::copy(new_key, key).unwrap();
    wait_until("the new certificate is accepted", WAIT_TIMEOUT, || store.list("").is_ok());
}

#[test]
fn a_user_with_a_password_and_only_the_rights_it_needs() {
    let cluster = Cluster::start(1);
    let ctl = |args: &[&str]| cluster.ctl(args);
    ctl(&["user", "add", "root:rootpw"]);
    ctl(&["user", "grant-role", "root", "root"]);
    ctl(&["role", "add", "tartan"]);
    ctl(&["role", "grant-permission", "tartan", "--prefix=true", "readwrite", "/tartan/"]);
    ctl(&["user", "add", "tartan:hush"]);
    ctl(&["user", "grant-role", "tartan", "tartan"]);
    ctl(&["user", "add", "nobody:hush"]);
    ctl(&["auth", "enable"]);
    refused(&cluster, &EtcdFiles::default(), "set etcd_user and etcd_password_file");

    let password = |text: &str| {
        let path = cluster.folder.path().join(text);
        fs::write(&path, format!("{text}\n")).unwrap();
        Some(path)
    };
    let login = |user: &str, text: &str| EtcdFiles {
        user: Some(user.into()),
        password: password(text),
        ..EtcdFiles::default()
    };
    serves(&cluster, &login("tartan", "hush"));
    let told = refused(&cluster, &login("tartan", "wrong"), "check etcd_user and etcd_password_file");
    assert!(!told.contains("wrong"), "{told}");
    refused(&cluster, &login("nobody", "hush"), "grant etcd_user readwrite");
    let store = cluster.open_by(&login("tartan", "hush"));
    assert!(!format!("{store:?}").contains("hush"));

    // The client must log in again when its token becomes invalid: after a change of roles, and after etcd restarts.
    put(&store, "b", "1");
    root(&cluster, &["role", "add", "other"]);
    put(&store, "b", "2");
    let mut cluster = cluster;
    cluster.stop(0);
    cluster.start_all();
    wait_until("etcd serves again", WAIT_TIMEOUT, || store.get("b").is_ok());
    // A client with credentials keeps working when authentication is disabled.
    root(&cluster, &["auth", "disable"]);
    wait_until("etcd serves without authentication", WAIT_TIMEOUT, || store.get("b").is_ok());
    let login = EtcdFiles {
        user: Some("tartan".into()),
        password: Some(cluster.folder.path().join("hush")),
        ..EtcdFiles::default()
    };
    serves(&cluster, &login);
}

/// Follows the recommended order: create the users, give the clients their passwords, then enable authentication.
#[test]
fn authentication_can_be_enabled_while_clients_run() {
    let cluster = Cluster::start(1);
    for args in [
        &["user", "add", "root:rootpw"][..],
        &["user", "grant-role", "root", "root"],
        &["role", "add", "tartan"],
        &["role", "grant-permission", "tartan", "--prefix=true", "readwrite", "/tartan/"],
        &["user", "add", "tartan:hush"],
        &["user", "grant-role", "tartan", "tartan"],
    ] {
        cluster.ctl(args);
    }
    let password = cluster.folder.path().join("hush");
    fs::write(&password, "hush\n").unwrap();
    let files = EtcdFiles { user: Some("tartan".into()), password: Some(password), ..EtcdFiles::default() };
    let store = cluster.open_by(&files);
    let term = Duration::from_secs(15);
    store.take_lease("n1", "a", term, false).unwrap();
    put(&store, "b", "1");
    cluster.ctl(&["auth", "enable"]);
    put(&store, "b", "2");
    store.renew_lease("n1", "a", term).unwrap();

    // A new password takes effect as soon as it is written to the file.
    root(&cluster, &["user", "delete", "tartan"]);
    root(&cluster, &["user", "add", "tartan:renewed"]);
    root(&cluster, &["user", "grant-role", "tartan", "tartan"]);
    assert!(store.get("b").is_err());
    fs::write(cluster.folder.path().join("hush"), "renewed\n").unwrap();
    wait_until("the client logs in again", WAIT_TIMEOUT, || store.get("b").is_ok());
}

fn root(cluster: &Cluster, args: &[&str]) {
    let endpoint = format!("http://127.0.0.1:{}", cluster.members[0].port);
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", &endpoint, "--user", "root:rootpw"]).args(args);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
