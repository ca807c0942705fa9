//! Tests of a peer whose session ends again before it has announced its routes.

use super::*;

/// Connects the peer in AS 65002 at a time in seconds, lets it send `updates`, and closes the connection. Returns the number of
/// prefixes that the speaker keeps.
fn visit(speaker: &mut Speaker, seconds: u64, greeting: &[u8], updates: &[u8]) -> usize {
    let (id, now) = (ConnectionId(seconds), Duration::from_secs(seconds));
    speaker.tick(now);
    let bytes = [greeting, updates].concat();
    for input in [SessionInput::Accepted(id), SessionInput::Received(id, &bytes), SessionInput::Closed(id)] {
        speaker.handle(address(2), input, now);
    }
    speaker.peers().next().unwrap().received
}

fn listening_speaker() -> Speaker {
    let mut speaker = Speaker::new(config(65001, 1), false, 1);
    let config = PeerConfig { is_passive: true, ..peer(65002) };
    speaker.set_peers(&BTreeMap::from([(address(2), config)]), Duration::ZERO);
    speaker
}

fn routes_and_end_of_rib() -> Vec<u8> {
    [announce(address(2), &["10.1.0.0/24"]), Message::Update.encode(&[0; 4])].concat()
}

#[test]
fn stale_routes_survive_further_restarts_within_the_restart_time() {
    let (mut speaker, greeting, routes) =
        (listening_speaker(), greeting(&[Family::Ipv4]), routes_and_end_of_rib());
    // The restart time is 120 s, and counts from the end of the last session that had all routes.
    let visits: [(u64, &[u8]); 5] = [(1, &routes), (2, &[]), (100, &routes), (200, &[]), (230, &[])];
    let kept = visits.map(|(seconds, updates)| visit(&mut speaker, seconds, &greeting, updates));
    assert_eq!(kept, [1, 1, 1, 1, 0]);
}

/// RFC 4724, section 4.2, applies to a peer without RFC 8538.
#[test]
fn other_peers_lose_their_stale_routes_in_a_second_restart() {
    let greeting = greeting(&[Family::Ipv4]);
    let (open, keepalive) = greeting.split_at(greeting.len() - HEADER);
    let mut open = Open::decode(&open[HEADER..]).unwrap();
    open.capabilities.graceful_restart.as_mut().unwrap().notification = false;
    let greeting = [&Message::Open.encode(&open.encode()), keepalive].concat();
    let mut speaker = listening_speaker();
    assert_eq!(visit(&mut speaker, 1, &greeting, &routes_and_end_of_rib()), 1);
    assert_eq!(visit(&mut speaker, 2, &greeting, &[]), 0);
}
