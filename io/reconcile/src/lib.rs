//! Compares the desired and observed kernel state, and applies the changes that make them equal.
//!
//! The caller sets the desired rows (kernel objects) of each scope (an owner, such as a pod or a peer).
//! [`Reconciler::reconcile`] applies them and records any failures. The observed state comes only from the kernel's
//! reports, so a row is in sync only after the kernel has reported it.

mod dataplane;
mod desired;
mod limiter;
mod reconciler;

pub use dataplane::Dataplane;
pub use reconciler::{Counters, OutOfSync, Reconciler, Sweep};
