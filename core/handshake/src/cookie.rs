//! Stateless cookies against address spoofing. By returning a cookie, an initiator proves that it receives datagrams at its
//! source address.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ring::hmac;

use crate::Moment;
use crate::packet::Cookie;
use crate::random::{self, Source};

/// How long one key is used to create cookies. Its cookies stay valid for one more period.
const KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(120);

/// Creates and verifies cookies.
pub(crate) struct Cookies {
    key: hmac::Key,
    previous: hmac::Key,
    made: Moment,
}

impl Cookies {
    pub(crate) fn new(random: &mut dyn Source, now: Moment) -> Cookies {
        let [key, previous] = [(); 2].map(|()| new_key(random));
        Cookies { key, previous, made: now }
    }

    /// Returns the cookie for an initiator's address and handshake message 1.
    pub(crate) fn make(
        &mut self,
        from: SocketAddr,
        message: &[u8],
        random: &mut dyn Source,
        now: Moment,
    ) -> Cookie {
        self.renew(random, now);
        let tag = hmac::sign(&self.key, &bound(from, message));
        let mut cookie = Cookie::default();
        cookie.iter_mut().zip(tag.as_ref()).for_each(|(to, from)| *to = *from);
        cookie
    }

    /// Returns true if the cookie was recently created for this address and message.
    pub(crate) fn is_valid(
        &mut self,
        cookie: &Cookie,
        from: SocketAddr,
        message: &[u8],
        random: &mut dyn Source,
        now: Moment,
    ) -> bool {
        self.renew(random, now);
        let bound = bound(from, message);
        [&self.key, &self.previous].into_iter().any(|key| hmac::verify(key, &bound, cookie).is_ok())
    }

    fn renew(&mut self, random: &mut dyn Source, now: Moment) {
        let age = now.saturating_sub(self.made);
        if age < KEY_ROTATION_INTERVAL {
            return;
        }
        let new = new_key(random);
        let last = std::mem::replace(&mut self.key, new);
        self.previous = if age < 2 * KEY_ROTATION_INTERVAL { last } else { new_key(random) };
        self.made = now;
    }
}

fn new_key(random: &mut dyn Source) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &random::array::<32>(random))
}

/// Returns the data that a cookie authenticates: the source address, port and message.
fn bound(from: SocketAddr, message: &[u8]) -> Vec<u8> {
    let address = match from.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    [address.octets().as_slice(), &from.port().to_be_bytes(), message].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Generator;

    #[test]
    fn cookie_is_bound_to_address_and_message_and_expires() {
        let mut random = Generator::new([0; 32]);
        let mut cookies = Cookies::new(&mut random, Moment::ZERO);
        let [caller, other]: [SocketAddr; 2] =
            ["192.0.2.1:8473", "192.0.2.1:8474"].map(|address| address.parse().unwrap());
        let cookie = cookies.make(caller, b"hello", &mut random, KEY_ROTATION_INTERVAL / 2);
        let mut is_valid = |from, message, now| cookies.is_valid(&cookie, from, message, &mut random, now);
        assert!(is_valid(caller, b"hello".as_slice(), KEY_ROTATION_INTERVAL / 2));
        assert!(
            !is_valid(other, b"hello", KEY_ROTATION_INTERVAL / 2)
                && !is_valid(caller, b"hullo", KEY_ROTATION_INTERVAL / 2)
        );
        assert!(is_valid(caller, b"hello", KEY_ROTATION_INTERVAL), "the previous key is still accepted");
        assert!(!is_valid(caller, b"hello", 2 * KEY_ROTATION_INTERVAL));
        let cookie = cookies.make(caller, b"hello", &mut random, 2 * KEY_ROTATION_INTERVAL);
        let is_valid = cookies.is_valid(&cookie, caller, b"hello", &mut random, 5 * KEY_ROTATION_INTERVAL);
        assert!(!is_valid, "a cookie expires even if no other cookie was checked meanwhile");
    }
}
