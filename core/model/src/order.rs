//! The evaluation order of policies and tiers.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

const SIGN: u64 = 1 << 63;
/// 2^53. Whole numbers below this limit are exact in an `f64`, and are serialized without a decimal point.
const EXACT: f64 = 9_007_199_254_740_992.0;

/// The position of a policy or tier in the evaluation order: a number (lowest first), or [`Order::LAST`].
///
/// The bits of the `f64` are transformed so that comparing them as integers gives the numeric order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Order(u64);

impl Order {
    /// The position after all numbers. Used for policies and tiers that specify no order.
    pub const LAST: Order = Order(u64::MAX);

    /// Returns the number, or `None` for [`Order::LAST`].
    pub fn number(self) -> Option<f64> {
        let bits = if self.0 & SIGN == 0 { !self.0 } else { self.0 ^ SIGN };
        (self != Order::LAST).then(|| f64::from_bits(bits))
    }
}

impl Default for Order {
    fn default() -> Order {
        Order::LAST
    }
}

impl From<f64> for Order {
    /// Converts a number, preserving the numeric order. `0.0` and `-0.0` are equal, and NaN becomes [`Order::LAST`].
    fn from(number: f64) -> Order {
        if number.is_nan() {
            return Order::LAST;
        }
        let bits = if number == 0.0 { 0 } else { number.to_bits() };
        Order(if bits & SIGN == 0 { bits ^ SIGN } else { !bits })
    }
}

impl fmt::Debug for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number() {
            Some(number) => write!(f, "{number}"),
            None => f.write_str("last"),
        }
    }
}

impl Serialize for Order {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.number() {
            None => to.serialize_none(),
            Some(number) if number.fract() == 0.0 && number.abs() < EXACT => to.serialize_i64(number as i64),
            Some(number) => to.serialize_f64(number),
        }
    }
}

impl<'de> Deserialize<'de> for Order {
    /// Reads a number; `null` is [`Order::LAST`].
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Order, D::Error> {
        let number: Option<f64> = Option::deserialize(from)?;
        Ok(number.map_or(Order::LAST, Order::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_compare_like_their_numbers() {
        let numbers = [f64::MIN, -1000.0, -0.5, 0.0, f64::MIN_POSITIVE, 1.0, 1000.5, f64::MAX, f64::INFINITY];
        let places = numbers.map(Order::from);
        assert!(places.is_sorted_by(|a, b| a < b), "{places:?}");
        assert!(places.iter().all(|place| *place < Order::LAST));
        assert_eq!(places.map(|place| place.number().unwrap()), numbers);
        assert_eq!(Order::from(-0.0), Order::from(0.0));
        assert_eq!((Order::from(f64::NAN), Order::LAST.number()), (Order::LAST, None));
    }

    #[test]
    fn whole_numbers_are_written_without_a_point() {
        let written = |number: f64| serde_json::to_string(&Order::from(number)).unwrap();
        assert_eq!([100.0, -1.0, 0.5].map(written), ["100", "-1", "0.5"]);
        assert_eq!(serde_json::to_string(&Order::LAST).unwrap(), "null");
        for text in ["100", "100.0", "1e2"] {
            assert_eq!(serde_json::from_str::<Order>(text).unwrap(), Order::from(100.0), "{text}");
        }
        assert_eq!(serde_json::from_str::<Order>("null").unwrap(), Order::LAST);
        assert!(serde_json::from_str::<Order>("\"high\"").is_err());
    }
}
