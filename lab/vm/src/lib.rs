//! Other machines on this one, for tests: virtual ones with Debian's kernels ([`Guest`], without KVM), and ones that share this
//! machine's kernel ([`Machine`]).
//!
//! Everything that they are made of comes from Debian's packages and is kept in a cache ([`Cache`]).

mod archive;
mod cache;
mod each_release;
mod groups;
mod guest;
mod machine;
mod package;

pub use cache::{Cache, Release, build_once, folder_of_user};
pub use each_release::test_on_each_release;
pub use guest::{Guest, NetworkCard, NoAnswer};
pub use machine::Machine;
pub use package::{Suite, quiet};
