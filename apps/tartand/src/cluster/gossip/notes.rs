//! Builds the user-facing messages about joining a mesh and about the password. The mesh adds its own.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_gossip::{Mesh, Moment, Note};
use tartan_model::Code;

use crate::cluster::gossip::hello::{DecodeError, Welcome};
use crate::cluster::gossip::joining::{Joiner, Refusal};
use crate::credentials::Passwords;
use crate::reply::failure;
use crate::state::time_of_millis;

/// Returns all current messages for the user, including the mesh's own.
pub(super) fn all(
    mesh: Option<&Mesh>,
    passwords: &Passwords,
    password_file: &Path,
    joiner: &Joiner,
    now: Moment,
) -> Vec<Note> {
    let mut notes = mesh.map(Mesh::notes).unwrap_or_default();
    if passwords.known().is_none() {
        let failure = passwords.failure().filter(|_| password_file.exists());
        let message = no_password(password_file, failure);
        notes.push(Note { code: Code::NoPassword, message });
    } else if mesh.is_none() {
        notes.push(Note { code: Code::JoinWaits, message: joiner.wait_reason(now) });
    }
    notes.extend(passwords.exposure().map(|message| Note { code: Code::PasswordExposed, message }));
    // Report each foreign mesh once, even if several of its nodes have answered.
    let mut known = BTreeSet::new();
    let mut is_first =
        |meeting: &Result<&Welcome, DecodeError>| known.insert(meeting.map(|it| it.charter.id));
    let meetings = joiner.recent_answers(now).filter(|(_, meeting)| is_first(meeting));
    notes.extend(meetings.filter_map(|(from, meeting)| {
        let refusal = joiner.refusal(|address| *address == from, now);
        note(mesh?, from, meeting, refusal)
    }));
    notes
}

fn no_password(file: &Path, failure: Option<&str>) -> String {
    let file = file.display();
    let advice =
        format!("copy it from another node, or create the first one: tartan encryption password {file}");
    match failure {
        Some(failure) => format!("the mesh is waiting for a password: {failure}"),
        None => format!("the mesh is waiting for a password: {file} is missing; {advice}"),
    }
}

/// Returns a note if the node at `from` is in another mesh or uses an incompatible protocol version. `refusal` is set
/// if this node tried to join that mesh and failed.
fn note(
    own: &Mesh,
    from: SocketAddr,
    meeting: Result<&Welcome, DecodeError>,
    refusal: Option<Refusal>,
) -> Option<Note> {
    let (code, message) = match meeting {
        Ok(welcome) if welcome.charter.id == own.charter().id => return None,
        Ok(welcome) => {
            let words = refusal.map_or_else(|| two_meshes(own, from, welcome), |refusal| refusal.to_string());
            (Code::MeshMismatch, words)
        }
        Err(DecodeError::Version(version)) => {
            let advice = "it is incompatible with this node: upgrade the older agent";
            (
                Code::MeshVersion,
                format!("the agent at {from} uses gossip protocol version {version}; {advice}"),
            )
        }
        Err(DecodeError::Malformed) => return None,
    };
    Some(Note { code, message })
}

fn two_meshes(own: &Mesh, from: SocketAddr, welcome: &Welcome) -> String {
    let (own, other) = (own.charter(), &welcome.charter);
    format!(
        "{from} belongs to the mesh that {} created at {}, but this node to the mesh that {} created; run \
         `tartan join --leave-mine gossip://HOST` on the nodes of one of them",
        other.founder,
        time_of_millis(other.founded_ms),
        own.founder
    )
}

/// Returns the error for a connect request if one of the answers comes from another mesh.
pub(super) fn mismatch<'a>(
    own: &Mesh,
    mut meetings: impl Iterator<Item = (SocketAddr, Result<&'a Welcome, DecodeError>)>,
) -> Option<Failure> {
    let words = |(from, meeting): (SocketAddr, Result<&Welcome, DecodeError>)| {
        let other = meeting.ok().filter(|welcome| welcome.charter.id != own.charter().id)?;
        Some(two_meshes(own, from, other))
    };
    meetings.find_map(words).map(|words| failure(FailureCode::InUse, words))
}

/// Returns the error for a connect request that failed with all `contacts`. `refusal` is a failed handshake with one of
/// them, and `is_hopeless` is true if retrying cannot help.
pub(super) fn connect_failure(
    contacts: &[SocketAddr],
    refusal: Option<Refusal>,
    is_hopeless: bool,
) -> Failure {
    if let Some(refusal) = refusal {
        let code = if is_hopeless { FailureCode::Invalid } else { FailureCode::TryAgain };
        return failure(code, refusal.to_string());
    }
    let contacts: Vec<String> = contacts.iter().map(ToString::to_string).collect();
    let advice = "start its agent, and allow UDP and TCP to that port";
    let message = format!("no member of a mesh answers at {}; {advice}", contacts.join(", "));
    failure(FailureCode::TryAgain, message)
}

/// Returns the reply to a connect request when this node abandons its mesh to join another one.
pub(super) fn moving_to_other_mesh() -> Failure {
    failure(FailureCode::TryAgain, "this node is joining the other mesh; its agent will restart")
}
