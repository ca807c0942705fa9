//! What people should know of a mesh, beside what it says itself.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_gossip::{Mesh, Moment, Note};
use tartan_model::Code;

use crate::cluster::gossip::hello::{Strange, Welcome};
use crate::cluster::gossip::joining::{Joiner, Refusal};
use crate::credentials::Passwords;
use crate::reply::failure;
use crate::state::time_of_millis;

/// All notes that there are now.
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
        notes.push(Note { code: Code::JoinWaits, message: joiner.obstacle(now) });
    }
    notes.extend(passwords.exposure().map(|message| Note { code: Code::PasswordExposed, message }));
    // One node of another mesh stands for all.
    let mut known = BTreeSet::new();
    let mut is_first = |meeting: &Result<&Welcome, Strange>| known.insert(meeting.map(|it| it.charter.id));
    let meetings = joiner.meetings(now).filter(|(_, meeting)| is_first(meeting));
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

/// Says so if a node does not belong to this mesh. `refusal` tells that this one has tried to join that of the other.
fn note(
    own: &Mesh,
    from: SocketAddr,
    meeting: Result<&Welcome, Strange>,
    refusal: Option<Refusal>,
) -> Option<Note> {
    let (code, message) = match meeting {
        Ok(welcome) if welcome.charter.id == own.charter().id => return None,
        Ok(welcome) => {
            let words = refusal.map_or_else(|| two_meshes(own, from, welcome), |refusal| refusal.to_string());
            (Code::MeshMismatch, words)
        }
        Err(Strange::Version(version)) => {
            let advice = "it is incompatible with this node: upgrade the older agent";
            (
                Code::MeshVersion,
                format!("the agent at {from} uses gossip protocol version {version}; {advice}"),
            )
        }
        Err(Strange::Malformed) => return None,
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

/// Refuses to connect nodes of two meshes, if one of these is in another.
pub(super) fn mismatch<'a>(
    own: &Mesh,
    mut meetings: impl Iterator<Item = (SocketAddr, Result<&'a Welcome, Strange>)>,
) -> Option<Failure> {
    let words = |(from, meeting): (SocketAddr, Result<&Welcome, Strange>)| {
        let other = meeting.ok().filter(|welcome| welcome.charter.id != own.charter().id)?;
        Some(two_meshes(own, from, other))
    };
    meetings.find_map(words).map(|words| failure(FailureCode::InUse, words))
}

/// Says why this node is not in one mesh with any of these. `refusal` tells that one of them did not let it in, and `is_hopeless`
/// that none will.
pub(super) fn unmet(contacts: &[SocketAddr], refusal: Option<Refusal>, is_hopeless: bool) -> Failure {
    if let Some(refusal) = refusal {
        let code = if is_hopeless { FailureCode::Invalid } else { FailureCode::TryAgain };
        return failure(code, refusal.to_string());
    }
    let contacts: Vec<String> = contacts.iter().map(ToString::to_string).collect();
    let advice = "start its agent, and allow UDP and TCP to that port";
    let message = format!("no member of a mesh answers at {}; {advice}", contacts.join(", "));
    failure(FailureCode::TryAgain, message)
}

/// Says that this node has given up its mesh for another one.
pub(super) fn moves() -> Failure {
    failure(FailureCode::TryAgain, "this node is joining the other mesh; its agent will restart")
}
